"""Everyday mishaps in one paid job with a validator, two trainers and a waiting sponsor. Nobody steps in.

The tests share the job, and each leaves it running. The last one ends it.
"""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from examples.demo.cluster import with_keys
from hydra_node.chain.bindings import events
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.protocol.jobs.certified_head import certified_head_of
from tests.support.chain.committee import skip_time
from tests.support.commands import save
from tests.support.computers import Computer, Computers, eventually

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="needs Anvil and tmpfs on Linux"),
]

JOB = 1
EIGHT_HOURS = 8 * 3600
IN_USE = "this wallet already runs a node on another machine"
# An hour passes in ten seconds for everything that a trainer could give a job up for.
IMPATIENT = """
from hydra_node.trainer import agent
from hydra_node.session import peer_key
agent.STALL_SECONDS = 10
peer_key.WATCH_SECONDS = 5
"""


def train(computer: Computer) -> Computer:
    options = ("--stake", 2000, "--follow", "--cpu-limit", 0.02, "--yes")
    return computer.start("stake-and-train", *options, before=IMPATIENT)


def validate(computer: Computer, before: str = "") -> Computer:
    return computer.start("run", "--stake", 20000, "--yes", module="hydra_validator", before=before)


@dataclass
class Group:
    network: Computers
    validator: Computer
    sponsor: Computer
    ann: Computer
    bob: Computer

    def certified(self) -> int:
        self.network.client.history.refresh()
        return certified_head_of(self.network.client.history, JOB).step

    def goes_on(self) -> None:
        """Assert that both trainers work and are certified, and that nobody has left, exited or been accused."""
        for trainer in (self.ann, self.bob):
            trainer.wait_for("step", after=len(trainer.events("step")))
        before = self.certified()
        eventually(lambda: self.certified() > before, "certificate")
        assert all(each.is_running for each in (self.validator, self.sponsor, self.ann, self.bob))
        for kind in (events.Accused, events.TrainerLeft, events.Slashed):
            assert not self.network.client.history.find(kind)


@contextlib.contextmanager
def small_disk(folder: Path) -> Iterator[None]:
    """Give a folder a disk of its own, where this user may mount one."""
    folder.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20g", "none", folder], check=False).returncode == 0
    try:
        yield
    finally:
        if mounted:
            subprocess.run(["umount", "--lazy", folder], check=True)


@contextlib.contextmanager
def full_disk(folder: Path) -> Iterator[None]:
    subprocess.run(["mount", "-o", "remount,size=200m", folder], check=True)  # the filler occupies memory
    subprocess.run(["dd", "if=/dev/zero", f"of={folder}/filler", "bs=4k"], capture_output=True, check=False)
    try:
        yield
    finally:
        (folder / "filler").unlink()
        subprocess.run(["mount", "-o", "remount,size=20g", folder], check=True)


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    folder = tmp_path_factory.mktemp("mishaps")
    with small_disk(folder / "validator"), small_disk(folder / "ann"), Computers.start(folder) as network:
        group = Group(network, *map(network.add, ("validator", "sponsor", "ann", "bob")))
        validate(group.validator).wait_for("staked")
        train(group.ann)
        train(group.bob)
        options = "--model mlp --steps 2000 --batch 320 --reward 2000 --min-stake 10 --yes"
        data = save(folder / "digits.npz", 0, 400)
        job = with_keys(folder, options.split(), early_stopping=False)
        group.sponsor.start("job", "create", "--data", data, "--duration", 72 * 3600, *job)
        group.sponsor.wait_for("replicated")
        group.goes_on()
        yield group


def test_a_copied_home_is_refused_and_leaves_the_original_alone(group: Group) -> None:
    launch = certified_head_of(group.network.client.history, JOB).launch
    for copy in (
        train(group.network.clone(group.ann, "ann-copy")),
        validate(group.network.clone(group.validator, "validator-copy")),
        group.network.clone(group.bob, "bob-copy").start("gateway", "--web", "127.0.0.1:0"),
    ):
        assert copy.exit_status() == 2
        assert IN_USE in copy.output
    group.goes_on()
    assert certified_head_of(group.network.client.history, JOB).launch == launch


def test_a_sponsor_can_follow_its_job_from_two_machines(group: Group) -> None:
    copy = group.network.clone(group.sponsor, "sponsor-copy").start("job", "wait", JOB)
    copy.wait_for("progress")
    group.goes_on()
    assert copy.is_running
    copy.kill()


def test_the_wallets_file_restores_a_trainer_and_one_machine_yields_when_the_old_one_wakes(group: Group) -> None:
    old = group.bob
    with old.asleep():
        new = train(group.network.restore(old, "bob-new"))
        new.wait_for("step")
    eventually(lambda: not (old.is_running and new.is_running), "machine that yields")
    group.bob, stopped = (old, new) if old.is_running else (new, old)
    assert IN_USE in stopped.output
    group.goes_on()


def test_trainers_outwait_a_validator_that_is_away_for_eight_hours(group: Group) -> None:
    with group.validator.asleep():
        group.network.rpc.request("evm_increaseTime", EIGHT_HOURS)
        time.sleep(80)  # the outage itself: eight of the trainers' hours
    group.goes_on()


def test_a_night_without_anybody(group: Group) -> None:
    group.ann.kill()
    group.bob.kill()
    with group.validator.asleep():
        group.network.rpc.request("evm_increaseTime", EIGHT_HOURS)
    train(group.ann)
    train(group.bob)
    group.goes_on()


def test_everybody_outwaits_the_chain(group: Group) -> None:
    with group.network.chain_asleep():
        group.sponsor.wait_for("chain_unavailable")  # a command used to end here
    group.goes_on()


def test_nodes_wait_for_space_and_say_so_once(group: Group) -> None:
    affected = (group.validator, group.ann)
    if not all(each.home.is_mount() for each in affected):
        pytest.skip("mounting a tmpfs needs root")
    with full_disk(group.validator.home), full_disk(group.ann.home):
        for each in affected:
            each.wait_for("disk_full")
        time.sleep(20)  # the outage itself
    group.goes_on()
    assert [len(each.events("disk_full")) for each in affected] == [1, 1]
    assert not any("Traceback" in each.output for each in affected)


def test_nodes_rebuild_every_file_except_the_wallet(group: Group) -> None:
    for each in (group.validator, group.ann):
        each.kill()
        for path in each.home.rglob("*"):
            if path.is_file() and "keystore" not in path.parts:
                size = path.stat().st_size
                with path.open("r+b") as file:
                    for offset in range(min(size // 2, 2000), size, 4096):  # every page of a database
                        file.seek(offset)
                        file.write(os.urandom(16))
    validate(group.validator)
    train(group.ann)
    group.goes_on()


def test_the_wallets_file_restores_a_validator_between_commit_and_reveal(group: Group) -> None:
    history = group.network.client.history
    dies = "import os; from hydra_validator.committee.agent import JobAgent; JobAgent._reveal = lambda *_: os._exit(9)"
    validate(group.validator, before=dies).wait_for("staked")
    assert group.network.restore(group.sponsor, "sponsor-new").start("job", "cancel", JOB, "--yes").exit_status() == 0
    work_end = group.network.client.escrow.job(JOB).work_end
    skip_time(group.network.client, work_end - chain_time(group.network.rpc))
    assert group.validator.exit_status() == 9
    history.refresh()
    committed = history.find(events.BallotCommitted)[-1]

    restored = validate(group.network.restore(group.validator, "validator-new"))
    restored.wait_for("revealed")
    history.refresh()
    (revealed,) = history.find(events.BallotRevealed, vote_id=committed.vote_id)
    assert revealed.ballot.result.total > 0
