"""An interrupted and repeated `create` escrows once, and `cancel` returns the reward of an unused job at once."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from examples.demo.cluster import with_keys
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.enums import Kind
from hydra_node.escrow.status import escrow_fields
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from tests.support.chain.committee import CAMPAIGN, JOB, form_committee, skip_time
from tests.support.chain.crashing_sender import CRASH_POINTS, CrashingOutbox
from tests.support.commands import PASSWORD, Command, client_of, save, stored_digits
from tests.support.paths import ROOT
from tests.support.sessions import client_on
from tests.support.validator.validators import HYDRA, World, running_world

pytestmark = pytest.mark.slow

TRAINING = TrainingTerms(1, HYDRA, 1, 1, seats=64)
CRASHING_CLI = """
import runpy, sys
from hydra_node.chain.tx import sender
from tests.support.chain.crashing_sender import CrashingOutbox
CrashingOutbox.moment, sender.Outbox = sys.argv.pop(1), CrashingOutbox
runpy.run_module("hydra_node", run_name="__main__")
"""


class Crash(BaseException):
    """The simulated end of a process."""


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    for world in running_world(tmp_path_factory.mktemp("world"), block_time=0):
        world.fund("sponsor", "member")
        yield world


@pytest.mark.parametrize("moment", CRASH_POINTS)
def test_a_key_opens_one_job_although_the_terms_change(
    world: World, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    def crash(_outbox: Any, reached: str) -> None:
        if reached == moment:
            raise Crash

    client = world.client("sponsor")
    client.token.approve(client.escrow.address, 100 * HYDRA)
    number, second = client.escrow.job_count() + 1, replace(JOB, window=JOB.window + 1)
    with monkeypatch.context() as patch:
        patch.setattr("hydra_node.chain.tx.sender.Outbox", CrashingOutbox)
        patch.setattr(CrashingOutbox, "_at", crash)
        with pytest.raises(Crash):
            actions.open_job(world.client("sponsor"), JOB, TRAINING, moment)
    signed = moment != "before add"
    client = world.client("sponsor")
    assert actions.resume_opening(client, moment) == (number if signed else None)
    assert actions.open_job(client, second, TRAINING, moment) == number == client.escrow.job_count()
    assert client.escrow.job(number).window == (JOB if signed else second).window
    # A fee bump signs the stored call again.
    stored = client.sender.outbox.by_key(f"{client.training.address}/{moment}").call
    assert stored.data == client.training.call("openTraining", JOB if signed else second, TRAINING, []).data


@pytest.mark.parametrize("accepted", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", Kind)
def test_canceling_an_unused_job_refunds_it_at_once(world: World, kind: Kind, accepted: bool) -> None:
    client = world.client("sponsor")
    number = actions.open_job(client, JOB, CAMPAIGN if kind == Kind.CAMPAIGN else TRAINING)
    if accepted:
        form_committee(world.client("member"), number)
    before = client.token.balance_of(client.address)
    api = client_on(client, world.folder)
    handle = api.campaign(number) if kind == Kind.CAMPAIGN else api.job(number)
    handle.cancel()
    job = client.escrow.job(number)
    waiting_fee = JOB.validator_fee * (job.ended_at - job.started_at) // JOB.duration // 2 if accepted else 0
    assert client.token.balance_of(client.address) - before == JOB.reward - waiting_fee
    shown = escrow_fields(client, number)
    assert (shown["refundable_at"], shown["canceled_at"], shown["ended_at"]) == (None, job.ended_at, job.ended_at)


def test_cancel_lets_anyone_end_an_overdue_job(world: World) -> None:
    sponsor = world.client("sponsor")
    number = actions.open_job(sponsor, JOB, TRAINING)
    before = sponsor.token.balance_of(sponsor.address)
    skip_time(sponsor, 8 * JOB.window)
    client_on(world.client("member"), world.folder).job(number).cancel()
    assert sponsor.token.balance_of(sponsor.address) - before == JOB.reward


@pytest.mark.parametrize("noun", ["campaign", "job"])
def test_a_killed_command_resumes_its_job(home: Path, hydra: Command, tmp_path: Path, noun: str) -> None:
    inputs: tuple[str, ...]
    if noun == "job":
        dataset = stored_digits(home / "nodes" / "me", scale=16)
        inputs = "--model=cnn", f"--data={dataset}", "--steps=4"
    else:
        inputs = "--reference", save(tmp_path / "reference.npz", 0, 100), "--scale", "16"
    command = (noun, "create", *inputs, "--reward", "50 HYDRA", "--no-wait", "--json")
    client = client_of(home, "me")
    number, before = client.escrow.job_count() + 1, client.token.balance_of(client.address)
    environment = {**os.environ, "HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD}
    # The first kill hits the approval, and the others the opening.
    for moment in ("after add", "before add", "after add", "after mark_reported"):
        crashing = [sys.executable, "-c", CRASHING_CLI, moment, *command, "--yes"]
        killed = subprocess.run(crashing, env=environment, cwd=ROOT, capture_output=True, timeout=120, check=False)
        assert killed.returncode == -signal.SIGKILL, killed.stderr
    done = hydra(*command)
    assert done.returncode == 0, done.stderr
    event = json.loads(done.stdout.splitlines()[0])
    assert (event["event"], event[noun], event["resumed"]) == (f"{noun}_created", number, True)
    assert before - client.token.balance_of(client.address) == 50 * HYDRA + client.escrow.opening_fee(50 * HYDRA)
    if noun == "job":
        client.history.refresh()
        store = BlockStore(home / "nodes" / "me" / "store")
        spec = json.loads(store.get(Cid.parse(lifecycle.opening_event(client.history, number).terms.spec_cid)))
        assert not store.missing([Cid.parse(spec["dataset"]), Cid.parse(spec["program"])])
    renamed = with_keys(tmp_path, [], request_id="second") if noun == "job" else ["--request-id=second"]
    for _ in range(2):
        assert hydra(*command, *renamed, "--yes").returncode == 0
        assert client.escrow.job_count() == number + 1
