"""TrainingWorkload matches single-process training and handles missing, late and adversarial members."""

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
import pytest

from examples.demo.adversaries.gradients import Adversary
from examples.demo.adversaries.trainer import CheatingWorkload
from harness.single_process import train_single
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.data.sampler_state import InvalidPlanError
from hydra_node.compute.engine.contribution import attached_loss
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import InvalidStateError, TrainState
from hydra_node.compute.engine.throttle import MAX_CREDIT_SECONDS, Throttle
from hydra_node.compute.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.errors import HydraError
from tests.support.training.digits import digits_samples, digits_spec
from tests.support.training.in_process_swarm import committed, one_step
from tests.support.training.positions import trained_positions
from tests.support.training.programs import digits_program

SPEC = digits_spec(seed=6, steps=12, global_batch=60)
SAMPLES, TEST = digits_samples(0, 400), digits_samples(1000)

Make = Callable[..., TrainingWorkload]


def program(**fields: Any) -> Program:
    return digits_program(**SPEC.to_dict() | fields)


@pytest.fixture
def make() -> Iterator[Make]:
    with ExitStack() as stack:
        yield lambda me, build=TrainingWorkload, **more: stack.enter_context(
            build(FlatModel.of(program()), SAMPLES, me, **more)
        )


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
    assert trained_positions(sampler_state) == ((0, SPEC.steps * SPEC.global_batch),)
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
    assert trained_positions(sampler_state) == ((0, sampler_state.cursor),)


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
    with pytest.raises(HydraError, match="was requested out of"):
        await workload.contribute(1, ((0, 10),))
    ranges = workload.plan(0, ("a",), {})
    step = committed(0, ("a",), ranges, {"a": await workload.contribute(0, ranges["a"])})
    await workload.apply(step)
    with pytest.raises(HydraError, match="was requested out of"):
        await workload.apply(step)


async def test_sign_flip_adversary_negates_the_gradient(make: Make) -> None:
    honest, adversarial = make("a"), make("b", build=partial(CheatingWorkload, Adversary.parse("sign-flip@1")))
    before = [await workload.contribute(0, ((0, 30),)) for workload in (honest, adversarial)]
    assert (before[0].vector == before[1].vector).all()
    await one_step(0, {"a": honest, "b": adversarial}, {})
    after = [await workload.contribute(1, ((60, 90),)) for workload in (honest, adversarial)]
    assert (after[0].vector == -after[1].vector).all()


def test_cpu_limit_sets_the_duty_cycle(monkeypatch: pytest.MonkeyPatch) -> None:
    now = cpu = 0.0
    monkeypatch.setattr("time.perf_counter", lambda: now)
    throttle = Throttle.start(0.2, lambda: cpu)

    def pause_after(computing: float, waiting: float = 0.0) -> float:
        nonlocal now, cpu
        cpu += computing
        now += computing + waiting
        pause = throttle.pause_seconds()
        now += pause
        return pause

    assert pause_after(2) == pytest.approx(8)
    assert pause_after(2, waiting=3) == pytest.approx(5), "waiting for a core is a pause too"
    assert pause_after(2, waiting=3600) == 0
    assert pause_after(2) == pytest.approx(8 - MAX_CREDIT_SECONDS), "an hour of sleep earns no burst"


async def test_throttling_counts_as_compute_time(make: Make) -> None:
    busy = await make("a").contribute(0, ((0, 60),))
    limited = make("b", options=WorkerOptions(cpu_limit=0.01))
    # Windows counts CPU time in ticks of 16 ms, so there only some of these short contributions get a pause.
    for _ in range(100 if sys.platform == "win32" else 1):
        seconds = (await limited.contribute(0, ((0, 60),))).telemetry.compute_seconds
        if seconds > busy.telemetry.compute_seconds:
            break
    assert seconds > busy.telemetry.compute_seconds


async def test_telemetry_counts_whole_micro_batches_but_only_real_samples_are_credited(make: Make) -> None:
    """Otherwise a share of three samples would look five times as slow, and shrink further."""
    workload = make("a")
    for count, padded in ((3, 16), (16, 16), (17, 32)):
        given = await workload.contribute(0, ((0, count),))
        assert (given.samples, given.telemetry.samples) == (count, padded)


def test_cpu_limit_counts_the_time_of_helper_threads() -> None:
    rounding = 0.04 if sys.platform == "win32" else 0.0  # user and system time are each counted in ticks

    def burn() -> None:
        while time.thread_time() < 0.05 + rounding:
            pass

    model = FlatModel.of(program(), threads=2)
    started = model.cpu_seconds()
    helper = threading.Thread(target=burn)
    helper.start()
    helper.join()
    assert model.cpu_seconds() - started >= 0.05 / 2


async def test_each_step_is_reported(make: Make) -> None:
    reports: list[StepReport] = []
    peers = {"a": make("a", observer=reports.append), "b": make("b")}
    await one_step(0, peers, {}, missing="b")
    report = reports[0]
    assert (report.step, report.shares, report.contributors, report.samples) == (0, {"a": 30, "b": 30}, ("a",), 30)
    assert report.loss is not None
    assert report.digest == peers["b"].training.digest()


async def test_canceled_step_is_atomic(make: Make) -> None:
    reports: list[StepReport] = []
    workload = make("a", observer=reports.append)
    journaled: list[int] = []
    workload.on_applied = lambda step, _state: journaled.append(step.step)
    ranges = workload.plan(0, ("a",), {})
    step = committed(0, ("a",), ranges, {"a": await workload.contribute(0, ranges["a"])})
    task = asyncio.ensure_future(workload.apply(step))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    workload.__exit__(None, None, None)
    assert journaled == list(range(workload.training.step)), "journal and state are inconsistent"
    assert [report.step for report in reports] == journaled == [0]


async def test_resuming_from_an_earlier_state_repeats_its_steps(make: Make) -> None:
    peers = {name: make(name) for name in "ab"}
    await one_step(0, peers, {})
    _, head = await peers["a"].state()
    dropped = await one_step(1, peers, {})
    for workload in peers.values():
        await workload.resume(TrainState.from_bytes(program(), bytes(head)))
    assert await one_step(1, peers, {}) == dropped


async def test_the_attachment_has_the_loss_and_differs_by_signer_and_swarm(make: Make) -> None:
    first, other_peer, other_swarm = make("a"), make("b"), make("a")
    other_swarm.swarm = b"the next launch"
    given = [await workload.contribute(0, ((0, 30),)) for workload in (first, other_peer, other_swarm)]
    assert len({each.vector.tobytes() for each in given}) == 1
    assert len({each.attachment for each in given}) == 3
    (loss,) = {attached_loss(each.attachment) for each in given}
    assert loss > 0


async def test_only_computed_samples_count_as_omitted(make: Make) -> None:
    peers = {name: make(name) for name in "ab"}
    await one_step(0, peers, {}, missing="b")
    assert peers["b"].omitted == 0
    ranges = peers["a"].plan(1, ("a", "b"), {})
    wasted = await peers["b"].contribute(1, ranges["b"])
    await peers["b"].apply(committed(1, ("a", "b"), ranges, {"a": await peers["a"].contribute(1, ranges["a"])}))
    assert peers["b"].omitted == wasted.samples > 0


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
    taking = asyncio.create_task(workload.apply(committed(0, ("a",), ranges, given)))
    await asyncio.to_thread(half.wait)
    taking.cancel()
    step, state = await workload.state()
    copied_within.set()
    copied = TrainState.from_bytes(program(), state)
    assert copied.step == step == 1
    assert copied.sampler_state.cursor == 60


@pytest.mark.parametrize("limit", [0.0, -1.0, 1.1, float("nan")])
def test_rejects_invalid_cpu_limit(limit: float) -> None:
    with pytest.raises(HydraError, match=r"invalid CPU limit|invalid number of threads"):
        WorkerOptions(cpu_limit=limit)


@pytest.mark.parametrize("text", ["", "sign-flip", "sign-flip@-1", "noise@3"])
def test_rejects_unknown_adversary(text: str) -> None:
    with pytest.raises(HydraError, match="KIND@STEP"):
        Adversary.parse(text)


def test_plan_tolerates_invalid_telemetry(make: Make) -> None:
    lies: dict[str, Any] = {"a": Telemetry(5, float("nan")), "b": Telemetry(2**40, 1e-300), "c": Telemetry(-3, 1.0)}
    planned = make("a").plan(0, ("a", "b", "c"), lies)
    assert sum(stop - start for ranges in planned.values() for start, stop in ranges) == SPEC.global_batch
