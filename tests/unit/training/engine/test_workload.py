"""A swarm of workloads trains as one process does, whoever is missing, late or false."""

import asyncio
import errno
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits
from torch.nn import functional

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.log import Entry
from hydra_node.testing.adversaries.gradients import Adversary, UnknownAdversaryError
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.data import samples
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.sampler_state import InvalidPlanError
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.state import InvalidStateError, TrainState
from hydra_node.training.engine.workload import (
    InvalidLimitError,
    StepMismatchError,
    StepReport,
    TrainingWorkload,
    WorkerOptions,
)
from hydra_node.training.journal.journal import Journal, read_segment
from hydra_node.training.journal.wal import WriteAheadLog
from tests.support.training.in_process_swarm import committed, one_step

SPEC = digits_spec("x", seed=6, steps=12, scale=1 / 16).model_copy(
    update={"model": MlpSpec(family="mlp", hidden=(16,)), "global_batch": 60}
)
DIGITS = load_digits()
SAMPLES = samples.for_spec(SPEC, DIGITS.images[:400], DIGITS.target[:400])
TEST = samples.for_spec(SPEC, DIGITS.images[1000:], DIGITS.target[1000:])

Make = Callable[..., TrainingWorkload]


@pytest.fixture
def make() -> Iterator[Make]:
    with ExitStack() as stack:
        yield lambda me, **more: stack.enter_context(TrainingWorkload(SPEC, SAMPLES, me, **more))


async def test_a_swarm_with_unequal_shares_ends_where_one_process_does(make: Make) -> None:
    peers = {name: make(name) for name in "abc"}
    told: dict[str, Telemetry] = {}
    for step in range(SPEC.steps):
        # What the leader hears decides the shares: one machine says that it needs four times as long.
        speeds = {"a": 1.0, "b": 1.0, "c": 4.0}
        told = {name: Telemetry(20, 0.02 * speed, 0.0) for name, speed in speeds.items()} if told else told
        digests = await one_step(step, peers, told)
        assert len(digests) == 1, "members differ"
    alone = train_single(SPEC, SAMPLES, TEST)
    together = peers["a"].training.parameters
    assert np.linalg.norm(together - alone.parameters) <= 1e-4 * np.linalg.norm(alone.parameters)
    ledger = peers["a"].training.ledger
    assert ledger.counted() == ((0, SPEC.steps * SPEC.global_batch),)
    assert ledger.credited["c"] < ledger.credited["a"] / 2


async def test_what_a_dead_member_left_is_trained_by_the_others(make: Make) -> None:
    peers = {name: make(name) for name in "abc"}
    told: dict[str, Telemetry] = {}
    await one_step(0, peers, told, missing="c")
    assert [(retry.start, retry.stop, retry.peer) for retry in peers["a"].training.ledger.retries] == [(40, 60, "c")]
    del peers["c"]
    for step in range(1, 4):
        assert len(await one_step(step, peers, told)) == 1
    ledger = peers["a"].training.ledger
    assert not ledger.retries
    assert not ledger.skipped
    assert ledger.counted() == ((0, ledger.cursor),)


async def test_a_returning_member_goes_on_from_anothers_state(make: Make) -> None:
    peers = {name: make(name) for name in "ab"}
    told: dict[str, Telemetry] = {}
    for step in range(3):
        await one_step(step, peers, told)
    newcomer = make("c")
    step, state = await peers["a"].state()
    assert await newcomer.restore(step, state) == peers["a"].training.digest()
    # Its gradients are those of a plain torch loop.
    ranges = newcomer.plan(3, ("c",), {})["c"]
    ours = (await newcomer.contribute(3, ranges)).vector
    flat = FlatModel.of(SPEC)
    flat.load(newcomer.training.parameters)
    batch = SAMPLES.take(Sampler(SPEC.seed, len(SAMPLES)).indices(*ranges[0]))
    loss = functional.cross_entropy(flat.module(torch.tensor(batch.features)), torch.tensor(batch.labels))
    plain = torch.cat([part.reshape(-1) for part in torch.autograd.grad(loss, list(flat.module.parameters()))]).numpy()
    assert np.linalg.norm(ours - plain) <= 1e-6 * np.linalg.norm(plain)
    peers["c"] = newcomer
    assert len(await one_step(3, peers, told)) == 1


async def test_a_false_or_foreign_state_is_refused_and_changes_nothing(make: Make) -> None:
    one, other = make("a"), make("b")
    await one_step(0, {"a": one}, {})
    before = other.training.digest()
    _, state = await one.state()
    for step, data in ((1, state[:-5]), (1, b"nonsense"), (7, state)):
        with pytest.raises(InvalidStateError):
            await other.restore(step, data)
    assert other.training.digest() == before


async def test_a_journal_holds_what_an_auditor_needs(make: Make, tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as journal:
        peers = {"a": make("a", journal=journal), "b": make("b")}
        told: dict[str, Telemetry] = {}
        for step in range(3):
            await one_step(step, peers, told, missing="a" if step == 1 else "")
        entries = list(journal.entries(0, 2))
    assert [entry.step for entry in entries] == [0, 1, 2]
    assert entries[1].contribution == b""
    assert entries[0].post_digest == entries[1].pre_digest
    assert entries[2].post_digest == peers["a"].training.digest()
    record = records.decode(entries[0].record)
    assert isinstance(record, records.StepRecord)
    parameters = TrainingWorkload(SPEC, SAMPLES, "auditor")
    repeated = await parameters.contribute(0, record.ranges["a"])
    sent = np.frombuffer(entries[0].contribution, np.float32)
    np.testing.assert_allclose(repeated.vector, sent, atol=1e-6)


async def test_positions_that_are_not_due_are_not_trained_on(make: Make) -> None:
    workload = make("a")
    for ranges in (((60, 70),), ((-1, 3),), ((5, 5),)):
        with pytest.raises(InvalidPlanError):
            await workload.contribute(0, ranges)
    await one_step(0, {"a": workload}, {})
    with pytest.raises(InvalidPlanError):
        await workload.contribute(1, ((0, 10),))


async def test_no_ranges_are_a_zero_contribution(make: Make) -> None:
    contribution = await make("a").contribute(0, ())
    assert contribution.samples == 0
    assert not contribution.vector.any()


async def test_steps_come_in_order_and_once(make: Make) -> None:
    workload = make("a")
    with pytest.raises(StepMismatchError):
        await workload.contribute(1, ((0, 10),))
    ranges = workload.plan(0, ("a",), {})
    step = committed(0, ("a",), ranges, {"a": await workload.contribute(0, ranges["a"])}, "a")
    await workload.apply(step)
    with pytest.raises(StepMismatchError):
        await workload.apply(step)


async def test_a_false_gradient_points_the_other_way(make: Make) -> None:
    honest, false = make("a"), make("b", manner=WorkerOptions(adversary=Adversary.parse("sign-flip@1")))
    before = [await workload.contribute(0, ((0, 30),)) for workload in (honest, false)]
    assert (before[0].vector == before[1].vector).all()
    await one_step(0, {"a": honest, "b": false}, {})
    after = [await workload.contribute(1, ((60, 90),)) for workload in (honest, false)]
    assert (after[0].vector == -after[1].vector).all()


def test_a_limited_member_rests_so_that_it_is_busy_for_its_part_of_the_time() -> None:
    assert WorkerOptions(cpu_limit=1 / 3).pause_after(2.0) == pytest.approx(4.0)
    assert WorkerOptions(cpu_limit=0.5).pause_after(2.0) == pytest.approx(2.0)
    assert WorkerOptions().pause_after(2.0) == 0.0


async def test_rest_counts_as_time_that_a_share_takes(make: Make) -> None:
    busy = await make("a").contribute(0, ((0, 60),))
    limited = await make("b", manner=WorkerOptions(cpu_limit=0.01)).contribute(0, ((0, 60),))
    assert limited.telemetry.compute_seconds > busy.telemetry.compute_seconds
    assert limited.telemetry.samples == 60


async def test_each_step_is_reported(make: Make) -> None:
    reports: list[StepReport] = []
    peers = {"a": make("a", observer=reports.append), "b": make("b")}
    await one_step(0, peers, {}, missing="b")
    report = reports[0]
    assert (report.step, report.shares, report.contributors, report.samples) == (0, {"a": 30, "b": 30}, ("a",), 30)
    assert report.loss is not None
    assert report.digest == peers["b"].training.digest()


async def test_a_full_disk_costs_steps_of_the_journal_and_not_the_training(
    make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with Journal(tmp_path / "journal") as journal:
        peers = {"a": make("a", journal=journal), "b": make("b")}
        await one_step(0, peers, {})
        with monkeypatch.context() as patch:
            patch.setattr(WriteAheadLog, "append", full)
            for step in (1, 2):
                assert len(await one_step(step, peers, {})) == 1
            assert journal.last == 2, "whoever waits for the last step would wait for ever"
        await one_step(3, peers, {})
        assert [entry.step for entry in journal.entries(0, 9)] == [0, 3]
    assert caplog.text.count("not paid") == 1


async def test_a_swarm_that_lost_its_state_begins_anew_with_the_journals_it_has(make: Make, tmp_path: Path) -> None:
    journalled = []
    for run in (1, 2):
        first = records.genesis(b"test", ("a", "b"), (run, run), 0)
        begun = Entry(first, Certificate(records.digest(first), 0, 0, 0, {}))
        with Journal(tmp_path / "journal") as journal:
            peers = {"a": make("a", journal=journal), "b": make("b")}
            peers["a"].lineage = partial(tuple, [begun])
            for step in range(3 - run):
                await one_step(step, peers, {}, missing="b" if run == 1 else "")
        with Journal(tmp_path / "journal") as journal:
            journalled.append([entry.step for entry in journal.entries(0, 9)])
            segment = journal.segment(0, 0, job="1", peer="a", results="", contributions="sent")
        assert [view.record for view in read_segment(segment.document, segment.digest).views] == [records.encode(first)]
    assert journalled == [[0, 1], [0]]


async def test_a_cancelled_step_ends_whole(make: Make, tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as journal:
        workload = make("a", journal=journal)
        ranges = workload.plan(0, ("a",), {})
        step = committed(0, ("a",), ranges, {"a": await workload.contribute(0, ranges["a"])}, "a")
        task = asyncio.ensure_future(workload.apply(step))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        workload.__exit__(None, None, None)
        assert journal.last == workload.training.step - 1, "journal and state tell different stories"


async def test_a_state_is_copied_before_or_after_a_step_never_within(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever leaves in the middle of a step keeps its state while that still ends."""
    workload = make("a")
    copied_within, half = threading.Event(), threading.Event()
    kind = type(workload.training.optimizer)
    update = kind.update

    def slowly(optimizer: Any, step: int, parameters: Any, gradient: Any) -> None:
        update(optimizer, step, parameters, gradient)
        half.set()
        # a copy made now would have the new parameters and the old step
        copied_within.wait(0.3)

    monkeypatch.setattr(kind, "update", slowly)
    ranges = workload.plan(0, ("a",), {})
    given = {"a": await workload.contribute(0, ranges["a"])}
    taking = asyncio.create_task(workload.apply(committed(0, ("a",), ranges, given, "a")))
    await asyncio.to_thread(half.wait)
    taking.cancel()
    step, state = await workload.state()
    copied_within.set()
    copied = TrainState.from_bytes(SPEC, state)
    assert copied.step == step == 1
    assert copied.ledger.cursor == 60


@pytest.mark.parametrize("limit", [0.0, -1.0, 1.1, float("nan")])
def test_a_limit_that_is_none_is_refused(limit: float) -> None:
    with pytest.raises(InvalidLimitError):
        WorkerOptions(cpu_limit=limit)


@pytest.mark.parametrize("text", ["", "sign-flip", "sign-flip@-1", "noise@3"])
def test_an_unknown_way_of_cheating_is_refused(text: str) -> None:
    with pytest.raises(UnknownAdversaryError, match="KIND@STEP"):
        Adversary.parse(text)


def test_plans_do_not_depend_on_hearsay_alone(make: Make) -> None:
    lies: dict[str, Any] = {"a": Telemetry(5, float("nan")), "b": Telemetry(2**40, 1e-300), "c": Telemetry(-3, 1.0)}
    planned = make("a").plan(0, ("a", "b", "c"), lies)
    assert sum(stop - start for ranges in planned.values() for start, stop in ranges) == SPEC.global_batch
