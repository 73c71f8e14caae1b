"""A node that is left running, on a devnet with one validator."""

import asyncio
import json
import os
import random
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from examples.demo.cluster import with_keys
from hydra_node.chain.bindings.events import JobEnded, TrainerJoined
from hydra_node.chain.contracts.actions import stake
from hydra_node.chain.enums import Role
from hydra_node.daemon import background
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.runner.disk import usage
from hydra_node.session.registry import processes
from tests.support.chain.history import wait_for_event
from tests.support.commands import PASSWORD, Command, client_of, run_in, started, stored_digits
from tests.support.seeds import SEED

HYDRA = 10**18
QUOTA_GB = 0.05
FOLLOW = ("stake-and-train", "--wallet", "tom", "--follow", "--stake", "200 HYDRA")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def create(home: Path) -> Iterator[tuple[str, ...]]:
    """The arguments that open a short job and leave it to a background node. A validator is running."""
    for name in ("vera", "tom"):
        assert run_in(home, "wallet", "new", name).returncode == 0
    for name in ("me", "vera", "tom"):
        assert run_in(home, "devnet", "fund", name, "--amount", "9000 HYDRA").returncode == 0
    stake(client_of(home, "vera"), Role.VALIDATOR, 3000 * HYDRA)
    dataset = stored_digits(home / "nodes" / "me", scale=16)
    options = ("--min-trainers", "1", "--reward", "50 HYDRA", "--no-early-stopping", "--no-wait", "--yes", "--json")
    with started(home, "run", "--wallet", "vera", module="hydra_validator"):
        yield "job", "create", "--model=cnn", "--data", dataset, *options
    for name in ("me", "tom"):
        run_in(home, "volunteer", "stop", "--wallet", name)


def open_job(hydra: Command, *arguments: str) -> tuple[int, int]:
    """Return the job's ID and the PID of the background node."""
    done = hydra(*arguments, timeout=300)
    assert done.returncode == 0, done.stderr
    event = json.loads(done.stdout.splitlines()[-1])
    return event["job"], event["pid"]


def finish_duties(home: Path, wallet: str, timeout: float) -> None:
    environment = {**os.environ, "HYDRA_HOME": str(home), "HYDRA_WALLET": wallet, "HYDRA_PASSWORD": PASSWORD}
    subprocess.run(background.command(home, background.Mode.ON_DEMAND), env=environment, timeout=timeout, check=True)


def test_one_trainer_serves_two_jobs_of_an_offline_sponsor(
    home: Path, hydra: Command, create: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (first, pid), (second, same) = (open_job(hydra, *create, "--steps", steps) for steps in ("4", "6"))
    node = psutil.Process(pid)
    assert pid == same and PASSWORD not in str([node.cmdline(), node.environ()])
    status = json.loads(hydra("volunteer", "status", "--json").stdout.splitlines()[0])
    assert status["pid"] == pid and status["duties"] == [f"sponsor of job {job}" for job in (first, second)]
    assert hydra("volunteer", "stop").returncode == 0 and not processes(home / "nodes" / "me")

    monkeypatch.setenv("HYDRA_DISK_LIMIT", str(QUOTA_GB))  # the setting would also limit this home's validator
    store, events, peak = BlockStore(home / "nodes" / "tom" / "store"), [], 0
    with started(home, *FOLLOW) as trainer:
        assert trainer.stdout is not None
        for line in trainer.stdout:
            events.append(json.loads(line))
            peak = max(peak, usage(store))
            if len(done := [event for event in events if event["event"] == "done"]) == 2:
                break
    assert {event["job"] for event in done} == {first, second}, events
    assert all(event["claimed_wei"] and event["samples"] == 64 * event["steps"] for event in done)
    # Work on a job begins with its download. Joining follows a check that can outlast the devnet's 5 s for appeals.
    order = [event["event"] for event in events if event["event"] in {"fetching", "done"}]
    assert order == ["fetching", "fetching", "done", "done"], "the trainer idled through a settlement"
    assert usage(store) < peak / 10 and peak <= QUOTA_GB * 1e9
    monkeypatch.delenv("HYDRA_DISK_LIMIT")

    # The sponsor's node pins both models and then has no duty left.
    finish_duties(home, "me", timeout=200)
    for job in (first, second):
        exported = hydra("job", "export", str(job), "--out", str(tmp_path / str(job)), "--json", timeout=200)
        assert exported.returncode == 0 and list((tmp_path / str(job)).glob("*.safetensors")), exported.stderr
    assert PASSWORD not in Path(status["log"]).read_text()


def test_killed_node_loses_and_doubles_nothing(home: Path, hydra: Command, create: tuple[str, ...]) -> None:
    """Kill the trainer's node 20 times, at random moments of joining, training and claiming."""
    job, pid = open_job(hydra, *with_keys(home, create, rate="0.001 HYDRA"), "--steps", "10")
    sponsor, client, rng = psutil.Process(pid), client_of(home, "tom"), random.Random(SEED)
    before = client.token.balance_of(client.address) + client.stakes.stake_of(Role.TRAINER, client.address)
    for kill in range(20):
        with started(home, *FOLLOW, "--cpu-limit", "0.05") as trainer:
            # Most faults follow the join, because loading the job can take longer than the random delay.
            awaited = {"joined", "waiting"} if kill % 4 else {"trainer_started"}
            assert any(json.loads(line)["event"] in awaited for line in trainer.stdout or ())
            time.sleep(rng.uniform(0, 5))  # the moment of the fault
    with started(home, *FOLLOW):
        asyncio.run(wait_for_event(client.history, lambda it: it.find(JobEnded, job_id=job), "the job's end", 400))
    finish_duties(home, "tom", timeout=120)

    client.history.refresh()
    shown = json.loads(hydra("job", "show", str(job), "--json").stdout)
    earned = 10 * shown["global_batch"] * shown["rate_per_sample_wei"]
    account = client.stakes.account_of(Role.TRAINER, client.address)
    assert (account.active, account.allocated) == (200 * HYDRA, 0)
    assert client.token.balance_of(client.address) + account.active == before + earned
    assert len(client.history.find(TrainerJoined, job_id=job)) == 1
    assert not psutil.wait_procs([sponsor], 60)[1] or sponsor.status() == psutil.STATUS_ZOMBIE
