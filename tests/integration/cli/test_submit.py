"""Interrupting and resuming `hydra-node data submit`."""

import asyncio
import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from examples.demo.waiting import wait_until
from hydra_node import Client, Config, events
from hydra_node.chain.bindings.events import Revealed
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.devnet import network_file
from tests.support.chain.history import wait_for_event
from tests.support.commands import PASSWORD, TITLE, Command, client_of, run_in, save, started, until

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


def commit_and_crash(home: Path, campaign: str, file: str) -> events.Event:
    """Stop between the commitment and the reveal, which on a local chain follow each other at once."""
    seen: list[events.Event] = []

    def crash(event: events.Event) -> None:
        if event.kind == "reveal_due" and not seen:
            seen.append(event)
            raise ZeroDivisionError

    client = Client(Config(home=home, wallet="me"), password=PASSWORD, on_event=crash)
    with pytest.raises(ZeroDivisionError):
        client.campaign(int(campaign)).submit(file, wait=True)
    return seen[0]


def test_an_interrupted_submission_resumes(home: Path, hydra: Command, campaign: str, tmp_path: Path) -> None:
    data = save(tmp_path / "data.npz", 100, 150)
    due = commit_and_crash(home, campaign, data)
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [(item["state"], item["reveal_until_at"]) for item in listed] == [
        ("committed", due.details["reveal_until_at"])
    ]
    with started(home, "data", "submit", "--campaign", campaign, "--file", data) as contributor:
        told = until(contributor.stdout, "revealed")
        assert [event["event"] for event in told] == ["resumed", "reveal_due", "revealed"]
        with pytest.raises(subprocess.TimeoutExpired):  # the committee has no node, so nobody holds the data
            contributor.wait(3)
        contributor.send_signal(signal.SIGINT)
        assert "unless validators can fetch" in until(contributor.stdout, "interrupted")[-1]["message"]
        assert contributor.wait(60) == 130
    assert hydra("volunteer", "stop").returncode == 0
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [(item["submission"], item["state"], item["items"]) for item in listed] == [(due.submission, "revealed", 50)]


@pytest.mark.smoke
def test_node_reveals_for_a_crashed_command(home: Path, hydra: Command, campaign: str, tmp_path: Path) -> None:
    due = commit_and_crash(home, campaign, save(tmp_path / "killed.npz", 300, 350))
    node = hydra("volunteer", "start", "--no-train", "--wallet", "me")
    assert node.returncode == 0
    try:
        assert "see: hydra-node volunteer status --wallet me" in node.stdout
        history = client_of(home, "me").history
        asyncio.run(
            wait_for_event(history, lambda it: it.find(Revealed, submission_id=due.submission), "the reveal", 60)
        )
    finally:
        assert hydra("volunteer", "stop").returncode == 0


def test_a_missed_reveal_frees_its_place(home: Path, hydra: Command, campaign: str, tmp_path: Path) -> None:
    late, other = save(tmp_path / "late.npz", 200, 280), save(tmp_path / "other.npz", 280, 310)
    command = ("data", "submit", "--campaign", campaign, "--file")
    due = commit_and_crash(home, campaign, late)
    assert "has room for 20 more items, not for 30" in hydra(*command, other).stderr
    advance_time(home, due.details["reveal_until_at"])
    with started(home, *command, late) as contributor:
        until(contributor.stdout, "revealed")
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [item["state"] for item in listed if item["campaign"] == int(campaign)] == ["missed", "revealed"]
    assert "is closed" in hydra("job", "cancel", campaign, "--wallet", "sponsor", "--yes").stdout
    new = hydra(*command, other)
    assert "no longer accepts data" in new.stderr and "Submit" not in new.stdout


def test_interrupt_during_rpc_outage_exits_promptly(tmp_path: Path) -> None:
    """The trainer is retrying its poll for the next job when it is interrupted."""
    chain = run_in(tmp_path, "devnet", "up", "--bare", "--port", "0", "--json")
    try:
        assert run_in(tmp_path, "wallet", "new", "me").returncode == 0
        assert run_in(tmp_path, "devnet", "fund", "me").returncode == 0
        with started(tmp_path, "stake-and-train", "--stake", "100 HYDRA") as trainer:
            until(trainer.stdout, "waiting")
            status = Client(Config(home=tmp_path)).devnet.status()
            assert status is not None
            os.kill(status.pid, signal.SIGKILL)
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
    group = [json.loads(line) for line in hydra(*invite, "--count", "4", "--json").stdout.splitlines()]
    assert [each["max_items"] for each in group] == [10] * 4, "strangers keep a fifth share of the 50 free items"
    shown = hydra("job", "show", campaign).stdout
    for expected in (made["key"], "items wanted: 100", "items submitted: 30", "pay expected: ", "8 x 8"):
        assert expected in shown
    assert "dtype" not in shown
