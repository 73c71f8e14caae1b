"""TrainingWorkload matches single-process training and handles missing, late and adversarial members."""

import asyncio
import errno
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.log import Entry
from hydra_node.curves import Evaluation
from hydra_node.exact.builder import Builder, matmul
from hydra_node.testing.adversaries.gradients import Adversary, UnknownAdversaryError
from hydra_node.training.config.spec import LocalSteps, MuonSpec
from hydra_node.training.data.sampler_state import InvalidPlanError
from hydra_node.training.engine.baseline import train_single
from hydra_node.training.engine.program import Program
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
from tests.support.training.digits import digits_samples, digits_spec
from tests.support.training.in_process_swarm import committed, one_step
from tests.support.training.programs import digits_program

SPEC = digits_spec(seed=6, steps=12, global_batch=60)
SAMPLES, TEST = digits_samples(0, 400), digits_samples(1000)

Make = Callable[..., TrainingWorkload]


def program(**fields: Any) -> Program:
    return digits_program(**SPEC.model_dump() | fields)


@pytest.fixture
def make() -> Iterator[Make]:
    with ExitStack() as stack:
        yield lambda me, **more: stack.enter_context(TrainingWorkload(program(), SAMPLES, me, **more))


async def test_unequal_local_batches_match_single_process_training(make: Make) -> None:
    peers = {name: make(name) for name in "abc"}
    telemetry: dict[str, Telemetry] = {}
    for step in range(SPEC.steps):
        # Telemetry determines the local batch sizes: c reports being four times slower.
        speeds = {"a": 1.0, "b": 1.0, "c": 4.0}
        telemetry = (
            {name: Telemetry(20, 0.02 * speed, 0.0) for name, speed in speeds.items()} if telemetry else telemetry
        )
        digests = await one_step(step, peers, telemetry)
        assert len(digests) == 1, "members differ"
    alone = train_single(program(), SAMPLES, TEST)
    together = peers["a"].training.parameters
    # Other shares mean other micro-batches, whose matrix products are quantized to 12 bits with other scales.
    moved = np.linalg.norm(alone.parameters - program().read_parameters())
    assert np.linalg.norm(together - alone.parameters) <= 2**-11 * moved
    sampler_state = peers["a"].training.sampler_state
    assert sampler_state.counted() == ((0, SPEC.steps * SPEC.global_batch),)
    assert sampler_state.credited["c"] < sampler_state.credited["a"] / 2


async def test_samples_of_a_failed_member_are_reassigned(make: Make) -> None:
    peers = {name: make(name) for name in "abc"}
    telemetry: dict[str, Telemetry] = {}
    await one_step(0, peers, telemetry, missing="c")
    assert [(retry.start, retry.stop, retry.peer) for retry in peers["a"].training.sampler_state.retries] == [
        (40, 60, "c")
    ]
    del peers["c"]
    for step in range(1, 4):
        assert len(await one_step(step, peers, telemetry)) == 1
    sampler_state = peers["a"].training.sampler_state
    assert not sampler_state.retries
    assert not sampler_state.skipped
    assert sampler_state.counted() == ((0, sampler_state.cursor),)


async def test_joining_member_resumes_from_a_peers_state(make: Make) -> None:
    peers = {name: make(name) for name in "ab"}
    telemetry: dict[str, Telemetry] = {}
    for step in range(3):
        await one_step(step, peers, telemetry)
    newcomer = make("c")
    step, state = await peers["a"].state()
    assert await newcomer.restore(step, state) == peers["a"].training.digest()
    ranges = newcomer.plan(3, ("c",), {})["c"]
    ours, theirs = [await workload.contribute(3, ranges) for workload in (newcomer, peers["a"])]
    assert ours.vector.tobytes() == theirs.vector.tobytes()
    peers["c"] = newcomer
    assert len(await one_step(3, peers, telemetry)) == 1


async def test_invalid_state_is_rejected_without_side_effects(make: Make) -> None:
    one, other = make("a"), make("b")
    await one_step(0, {"a": one}, {})
    before = other.training.digest()
    _, state = await one.state()
    for step, data in ((1, state[:-5]), (1, b"nonsense"), (7, state)):
        with pytest.raises(InvalidStateError):
            await other.restore(step, data)
    assert other.training.digest() == before


async def test_journal_suffices_to_recompute_a_contribution(make: Make, tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as journal:
        peers = {"a": make("a", journal=journal), "b": make("b")}
        telemetry: dict[str, Telemetry] = {}
        for step in range(3):
            await one_step(step, peers, telemetry, missing="a" if step == 1 else "")
        entries = list(journal.entries(0, 2))
    assert [entry.step for entry in entries] == [0, 1, 2]
    assert entries[1].contribution == b""
    assert entries[0].post_digest == entries[1].pre_digest
    assert entries[2].post_digest == peers["a"].training.digest()
    record = records.decode(entries[0].record)
    assert isinstance(record, records.StepRecord)
    parameters = TrainingWorkload(program(), SAMPLES, "auditor")
    repeated = await parameters.contribute(0, record.ranges["a"])
    sent = np.frombuffer(entries[0].contribution, np.float32)
    assert repeated.vector.tobytes() == sent.tobytes()


async def test_rejects_positions_that_are_not_pending(make: Make) -> None:
    workload = make("a")
    for ranges in (((60, 70),), ((-1, 3),), ((5, 5),)):
        with pytest.raises(InvalidPlanError):
            await workload.contribute(0, ranges)
    await one_step(0, {"a": workload}, {})
    with pytest.raises(InvalidPlanError):
        await workload.contribute(1, ((0, 10),))


async def test_empty_local_batch_gives_a_zero_contribution(make: Make) -> None:
    contribution = await make("a").contribute(0, ())
    assert contribution.samples == 0
    assert not contribution.vector.any()


async def test_rejects_out_of_order_and_repeated_steps(make: Make) -> None:
    workload = make("a")
    with pytest.raises(StepMismatchError):
        await workload.contribute(1, ((0, 10),))
    ranges = workload.plan(0, ("a",), {})
    step = committed(0, ("a",), ranges, {"a": await workload.contribute(0, ranges["a"])}, "a")
    await workload.apply(step)
    with pytest.raises(StepMismatchError):
        await workload.apply(step)


async def test_sign_flip_adversary_negates_the_gradient(make: Make) -> None:
    honest, adversarial = make("a"), make("b", options=WorkerOptions(adversary=Adversary.parse("sign-flip@1")))
    before = [await workload.contribute(0, ((0, 30),)) for workload in (honest, adversarial)]
    assert (before[0].vector == before[1].vector).all()
    await one_step(0, {"a": honest, "b": adversarial}, {})
    after = [await workload.contribute(1, ((60, 90),)) for workload in (honest, adversarial)]
    assert (after[0].vector == -after[1].vector).all()


def test_cpu_limit_sets_the_duty_cycle() -> None:
    assert WorkerOptions(cpu_limit=1 / 3).pause_after(2.0) == pytest.approx(4.0)
    assert WorkerOptions(cpu_limit=0.5).pause_after(2.0) == pytest.approx(2.0)
    assert WorkerOptions().pause_after(2.0) == 0.0


async def test_throttling_counts_as_compute_time(make: Make) -> None:
    busy = await make("a").contribute(0, ((0, 60),))
    limited = await make("b", options=WorkerOptions(cpu_limit=0.01)).contribute(0, ((0, 60),))
    assert limited.telemetry.compute_seconds > busy.telemetry.compute_seconds


async def test_telemetry_counts_whole_micro_batches_but_only_real_samples_are_credited(make: Make) -> None:
    """Otherwise a share of three samples would look five times as slow, and shrink further."""
    workload = make("a")
    for count, padded in ((3, 16), (16, 16), (17, 32)):
        given = await workload.contribute(0, ((0, count),))
        assert (given.samples, given.telemetry.samples) == (count, padded)


def test_cpu_limit_counts_the_time_of_helper_threads() -> None:
    def burn() -> None:
        while time.thread_time() < 0.05:
            pass

    options = WorkerOptions(threads=2)
    started = options.cpu_seconds()
    helper = threading.Thread(target=burn)
    helper.start()
    helper.join()
    assert options.cpu_seconds() - started >= 0.05 / 2


async def test_fixed_cost_of_local_steps_does_not_make_a_small_batch_look_slow() -> None:
    muon = MuonSpec(name="muon", lr=1e-2)
    with TrainingWorkload(
        program(local=LocalSteps(steps=30), global_batch=300, optimizer=muon), SAMPLES, "a"
    ) as workload:
        reports = [(await workload.contribute(0, ((0, 30),))).telemetry for _ in range(3)]
    assert max(each.overhead_seconds / each.compute_seconds for each in reports) > 2


async def test_each_step_is_reported(make: Make) -> None:
    reports: list[StepReport] = []
    peers = {"a": make("a", observer=reports.append), "b": make("b")}
    await one_step(0, peers, {}, missing="b")
    report = reports[0]
    assert (report.step, report.shares, report.contributors, report.samples) == (0, {"a": 30, "b": 30}, ("a",), 30)
    assert report.loss is not None
    assert report.digest == peers["b"].training.digest()


async def test_training_continues_when_the_journal_disk_is_full(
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
            assert journal.last == 2, "waiting for the last step would hang"
        await one_step(3, peers, {})
        assert [entry.step for entry in journal.entries(0, 9)] == [0, 3]
    assert caplog.text.count("not paid") == 1


async def test_journal_is_reset_when_the_swarm_starts_over(make: Make, tmp_path: Path) -> None:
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
            segment = journal.segment(0, 0, job="1", peer="a", results=(), contributions=("sent",))
        assert [view.record for view in read_segment(segment.document, segment.digest).views] == [records.encode(first)]
    assert journalled == [[0, 1], [0]]


async def test_segments_carry_the_loss_and_the_latest_evaluation(make: Make, tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as journal:
        peers = {"a": make("a", journal=journal), "b": make("b")}
        await one_step(0, peers, {})
        peers["a"].evaluation = evaluation = Evaluation.of(1, 2.0, 0.5)
        await one_step(1, peers, {})
    with Journal(tmp_path / "journal") as journal:
        segment = journal.segment(0, 1, job="1", peer="a", results=(), contributions=("sent",))
    first, second = (entry.metrics for entry in read_segment(segment.document, segment.digest).entries)
    assert first.loss and second.loss and (first.evaluation, second.evaluation) == (None, evaluation)


async def test_canceled_step_is_atomic(make: Make, tmp_path: Path) -> None:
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
        assert journal.last == workload.training.step - 1, "journal and state are inconsistent"


async def test_state_is_never_copied_mid_step(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member that leaves mid-step saves its state while the step is still finishing."""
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
    copied = TrainState.from_bytes(program(), state)
    assert copied.step == step == 1
    assert copied.sampler_state.cursor == 60


@pytest.mark.parametrize("limit", [0.0, -1.0, 1.1, float("nan")])
def test_rejects_invalid_cpu_limit(limit: float) -> None:
    with pytest.raises(InvalidLimitError):
        WorkerOptions(cpu_limit=limit)


@pytest.mark.parametrize("text", ["", "sign-flip", "sign-flip@-1", "noise@3"])
def test_rejects_unknown_adversary(text: str) -> None:
    with pytest.raises(UnknownAdversaryError, match="KIND@STEP"):
        Adversary.parse(text)


def test_plan_tolerates_invalid_telemetry(make: Make) -> None:
    lies: dict[str, Any] = {"a": Telemetry(5, float("nan")), "b": Telemetry(2**40, 1e-300), "c": Telemetry(-3, 1.0)}
    planned = make("a").plan(0, ("a", "b", "c"), lies)
    assert sum(stop - start for ranges in planned.values() for start, stop in ranges) == SPEC.global_batch


async def test_a_contribution_is_on_disk_before_it_is_sent(make: Make, tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as journal:
        peers = {"a": make("a", journal=journal), "b": make("b")}
        await one_step(0, peers, {})
        sent = await peers["a"].contribute(1, peers["a"].plan(1, ("a", "b"), {})["a"])
    with Journal(tmp_path / "journal") as journal:
        (saved,) = journal.unconfirmed.up_to(9)
    assert (saved.step, saved.pre_digest) == (1, peers["a"].training.digest())
    assert saved.path.read_bytes() == sent.vector.tobytes()


@pytest.mark.parametrize(("side", "granted"), [(16, 20), (2000, 8), (5000, 0)])
async def test_a_costly_evaluation_graph_is_not_run_for_free(side: int, granted: int) -> None:
    builder = Builder()
    ones = builder.constant(1.0).expand((1, side, side))
    honest = program()
    costly = builder.finish({"loss": matmul(ones, ones).reshape((-1,)).narrow(0, 0, honest.manifest.micro_batch)})
    hostile = replace(honest, graphs={0: honest.graphs[0]._replace(evaluation=costly)})
    with TrainingWorkload(hostile, SAMPLES, "a") as workload:
        assert sum([await workload.reserve_evaluation(SAMPLES.head(8)) for _ in range(20)]) == granted
