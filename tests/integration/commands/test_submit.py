"""A contributor that is stopped while it waits for the reveals ends at once, and goes on when it is started again."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time, moment, wait_until
from hydra_node.devnet import network_file
from tests.support.commands import TITLE, Command, run_in, save, started, until

pytestmark = pytest.mark.slow


def turn_on(home: Path, timestamp: int) -> None:
    """Turn the chain's clock on, so that nobody waits for the end of a window."""
    known = network_file.read(home / "devnet")
    assert known is not None
    rpc = Rpc(known.rpc)
    rpc.request("evm_increaseTime", max(0, timestamp - chain_time(rpc)))
    asyncio.run(wait_until(rpc, timestamp, 60))


@pytest.mark.usefixtures("campaign")
def test_the_list_says_what_campaigns_ask_for(hydra: Command) -> None:
    assert TITLE in hydra("campaign", "list").stdout


def test_stopped_before_the_reveal_it_ends_at_once_and_goes_on_when_started_again(
    home: Path, hydra: Command, campaign: str, tmp_path: Path
) -> None:
    data = save(tmp_path / "data.npz", 100, 150)
    command = ("data", "submit", "--campaign", campaign, "--file", data)
    with started(home, *command) as contributor:
        due = until(contributor.stdout, "reveal_due")[-1]
        submission = due["submission"]
        assert due["bond_wei"] == 2 * 10**18 and due["reveal_until_at"] == due["reveal_from_at"] + 3600
        second = hydra(*command, "--yes")
        assert second.returncode == 2 and "another process runs a node in" in second.stderr
        contributor.send_signal(signal.SIGINT)
        assert contributor.wait(15) == 130
        assert until(contributor.stdout, "interrupted")[-1] == {**due, "event": "interrupted"}
        assert contributor.stderr is not None and contributor.stderr.read() == ""
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [(item["state"], item["reveal_until_at"]) for item in listed] == [("committed", due["reveal_until_at"])]
    with started(home, *command) as contributor:
        assert until(contributor.stdout, "resumed")[-1]["submission"] == submission
        contributor.kill()
    turn_on(home, due["reveal_from_at"])
    with started(home, *command, "--no-wait") as contributor:
        events = until(contributor.stdout, "not_serving")
        assert [event["event"] for event in events] == ["resumed", "reveal_due", "revealed", "not_serving"]
        assert contributor.wait(30) == 0
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [(item["submission"], item["state"], item["items"]) for item in listed] == [(submission, "revealed", 50)]


def test_who_comes_back_too_late_reads_that_the_bond_is_lost_and_is_not_asked_for_another(
    home: Path, hydra: Command, campaign: str, tmp_path: Path
) -> None:
    command = ("data", "submit", "--campaign", campaign, "--file", save(tmp_path / "late.npz", 200, 250))
    with started(home, *command) as contributor:
        due = until(contributor.stdout, "reveal_due")[-1]
        contributor.send_signal(signal.SIGINT)
        assert contributor.wait(15) == 130
    turn_on(home, due["reveal_until_at"])
    late = hydra(*command)
    assert late.returncode == 2 and "Submit" not in late.stdout
    ended = f"the time to reveal submission {due['submission']} ended at {moment(due['reveal_until_at'])}"
    assert late.stderr.strip() == f"hydra-node: {ended}: the bond of 2 HYDRA is lost"
    listed = json.loads(hydra("data", "status", "--json").stdout)["items"]
    assert [item["state"] for item in listed if item["submission"] == due["submission"]] == ["missed"]


def test_stopped_while_the_chain_is_gone_it_ends_within_seconds(tmp_path: Path) -> None:
    """It is asking for the next job, patiently, and nobody answers."""
    chain = run_in(tmp_path, "devnet", "up", "--port", "0", "--json")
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
