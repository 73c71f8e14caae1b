"""Interrupting and resuming `hydra-node data submit`."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
from pathlib import Path
from unittest.mock import ANY

import pytest

from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time, format_timestamp, wait_until
from hydra_node.devnet import network_file
from tests.support.chain.history import wait_for_event
from tests.support.commands import TITLE, Command, client_of, run_in, save, started, until

pytestmark = pytest.mark.slow


def advance_time(home: Path, timestamp: int) -> None:
    """Advance chain time to `timestamp`."""
    known = network_file.read(home / "devnet")
    assert known is not None
    rpc = Rpc(known.rpc)
    rpc.request("evm_increaseTime", max(0, timestamp - chain_time(rpc)))
    asyncio.run(wait_until(rpc, timestamp, 60))


@pytest.mark.usefixtures("campaign")
def test_campaign_list_shows_titles(hydra: Command) -> None:
    assert TITLE in hydra("job", "list").stdout


def test_interrupt_before_reveal_exits_promptly_and_resumes(
    home: Path, hydra: Command, campaign: str, tmp_path: Path
) -> None:
    data = save(tmp_path / "data.npz", 100, 150)
    command = ("data", "submit", "--campaign", campaign, "--file", data)
    with started(home, *command) as contributor:
        due = until(contributor.stdout, "reveal_due")[-1]
        submission = due["submission"]
        assert due["bond_wei"] == 2 * 10**18 and due["reveal_until_at"] == due["reveal_from_at"] + 3600
        with started(home, *command) as second:
            assert until(second.stdout, "resumed")[-1]["submission"] == submission
        contributor.send_signal(signal.SIGINT)
        assert contributor.wait(15) == 130
        assert until(contributor.stdout, "interrupted")[-1] == {**due, "event": "interrupted", "message": ANY}
        assert contributor.stderr is not None
        first, *_, last = contributor.stderr.read().splitlines()
        assert first == f"read 50 row(s) from {data}"
        assert last.startswith("the pay is expected"), "the interruption prints no error"
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [(item["state"], item["reveal_until_at"]) for item in listed] == [("committed", due["reveal_until_at"])]
    with started(home, *command) as contributor:
        assert until(contributor.stdout, "resumed")[-1]["submission"] == submission
        contributor.kill()
    advance_time(home, due["reveal_from_at"])
    with started(home, *command, "--no-wait") as contributor:
        events = until(contributor.stdout, "in_background")
        assert [event["event"] for event in events] == ["resumed", "reveal_due", "revealed", "in_background"]
        assert contributor.wait(30) == 0
    assert hydra("volunteer", "stop").returncode == 0
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [(item["submission"], item["state"], item["items"]) for item in listed] == [(submission, "revealed", 50)]


@pytest.mark.smoke
def test_node_reveals_for_a_killed_command(home: Path, hydra: Command, campaign: str, tmp_path: Path) -> None:
    data = save(tmp_path / "killed.npz", 300, 350)
    with started(home, "data", "submit", "--campaign", campaign, "--file", data) as contributor:
        due = until(contributor.stdout, "reveal_due")[-1]
    advance_time(home, due["reveal_from_at"])
    node = hydra("volunteer", "start", "--no-train", "--wallet", "me")
    assert node.returncode == 0
    try:
        assert "see: hydra-node volunteer status --wallet me" in node.stdout
        history = client_of(home, "me").history
        asyncio.run(
            wait_for_event(history, lambda it: it.find(Revealed, submission_id=due["submission"]), "the reveal", 60)
        )
    finally:
        assert hydra("volunteer", "stop").returncode == 0


def test_missed_reveal_reports_forfeited_bond_without_resubmitting(
    home: Path, hydra: Command, campaign: str, tmp_path: Path
) -> None:
    command = ("data", "submit", "--campaign", campaign, "--file", save(tmp_path / "late.npz", 200, 250))
    with started(home, *command) as contributor:
        due = until(contributor.stdout, "reveal_due")[-1]
        contributor.send_signal(signal.SIGINT)
        assert contributor.wait(15) == 130
    advance_time(home, due["reveal_until_at"])
    late = hydra(*command)
    assert late.returncode == 2 and "Submit" not in late.stdout
    ended = f"the reveal window for submission {due['submission']} closed at {format_timestamp(due['reveal_until_at'])}"
    assert late.stderr.strip() == f"hydra-node: {ended}: the bond of 2 HYDRA is lost"
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [item["state"] for item in listed if item["submission"] == due["submission"]] == ["missed"]
    new = hydra(*command[:-1], save(tmp_path / "later.npz", 250, 300))
    assert "no longer accepts data" in new.stderr and "Submit" not in new.stdout


def test_interrupt_during_rpc_outage_exits_promptly(tmp_path: Path) -> None:
    """The trainer is retrying its poll for the next job when it is interrupted."""
    chain = run_in(tmp_path, "devnet", "up", "--bare", "--port", "0", "--json")
    try:
        assert run_in(tmp_path, "wallet", "new", "me").returncode == 0
        assert run_in(tmp_path, "devnet", "fund", "me").returncode == 0
        with started(tmp_path, "stake-and-train", "--stake", "100 HYDRA") as trainer:
            until(trainer.stdout, "waiting")
            status = json.loads(run_in(tmp_path, "devnet", "status", "--json").stdout)
            os.kill(status["pid"], signal.SIGKILL)
            with pytest.raises(subprocess.TimeoutExpired):
                trainer.wait(4)
            trainer.send_signal(signal.SIGINT)
            assert trainer.wait(15) == 130
    finally:
        run_in(tmp_path, "devnet", "down")
    assert chain.returncode == 0


def test_a_link_is_made_used_and_listed(home: Path, hydra: Command, campaign: str, tmp_path: Path) -> None:
    invite = ("campaign", "invite", campaign, "--wallet", "sponsor")
    made = json.loads(hydra(*invite, "--max-items", "50", "--json").stdout)
    command = ("data", "submit", "--campaign", campaign, "--file", save(tmp_path / "own.npz", 400, 430), "--invitation")
    pasted = hydra(*command, made["link"])
    assert "save the link in a file" in pasted.stderr and made["link"] not in pasted.stderr
    (tmp_path / "link.txt").write_text(f"Here is your link: <{made['link']}>.\nThank you!\n")
    with started(home, *command, str(tmp_path / "link.txt")) as contributor:
        until(contributor.stdout, "committed")
    assert "no unused invitation" in hydra(*invite, made["key"], "--revoke").stderr
    assert client_of(home, "sponsor").address in hydra(*invite, "sponsor").stdout
    assert "revoked" in hydra(*invite, "sponsor", "--revoke").stdout
    shown = hydra("job", "show", campaign).stdout
    for expected in (made["key"], "items wanted: 100", "items submitted: 30", "pay expected: ", "8 x 8"):
        assert expected in shown
    assert "dtype" not in shown
