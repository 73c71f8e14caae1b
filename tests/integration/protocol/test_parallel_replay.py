"""A parallel replay gives the verdict of a serial one, whatever happens to checkpoints and workers."""

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs.segments import InvalidStepError
from hydra_node.runner.verification import ReplayTask, ReplayWorker, StartWorker, StretchReplay
from tests.support.ipfs.server import serving
from tests.support.training.certified_job import STEPS, ScriptedJob, first_false_step, published_program

pytestmark = pytest.mark.slow

Train = Callable[..., ScriptedJob]
Fault = Callable[[TrainState, TrainState], TrainState]


@pytest.fixture(scope="module")
def ipfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IpfsClient]:
    with serving(BlockStore(tmp_path_factory.mktemp("store"))) as server, IpfsClient(server.api) as client:
        yield client


@pytest.fixture
def train(ipfs: IpfsClient, tmp_path: Path) -> Train:
    return partial(ScriptedJob.train, ipfs, published_program(ipfs), tmp_path)


def backward_workers(replay: StretchReplay, fault: Fault = lambda _, reached: reached) -> list[StartWorker]:
    """Return workers without sandboxes, which begin the first stretch only when no other is being replayed."""
    program = replay.certified.model.program
    assert isinstance(program, Program)

    def is_rest_idle() -> bool:
        return not any(each.is_taken or each.is_ready for each in replay.stretches[1:])

    @contextlib.asynccontextmanager
    async def start() -> AsyncIterator[ReplayWorker]:
        model = FlatModel.of(program)

        async def advance(state: TrainState, task: ReplayTask) -> TrainState:
            if state.step == 0:
                async with replay._changed:
                    await replay._changed.wait_for(is_rest_idle)
            reached = copy.deepcopy(state)
            task.run(model, replay.certified.samples, reached)
            return fault(state, reached)

        yield advance

    return [start] * 8


@pytest.mark.parametrize("false", [(), (0, 23), (4, 5), (5, 20), (7, 14), (8,), (23,)])
@pytest.mark.parametrize("is_parallel", [False, True])
async def test_the_verdict_is_the_first_false_step(
    train: Train, false: tuple[int, ...], is_parallel: bool, caplog: pytest.LogCaptureFixture
) -> None:
    job = train(false)
    for _ in range(2):  # the second run resumes from the state that the first has saved
        replay = job.plan()
        workers = backward_workers(replay) if is_parallel else []
        assert await first_false_step(replay, workers) == min(false, default=None)
    assert not caplog.messages


@pytest.mark.parametrize("swapped", [8, 10, 13, STEPS])
async def test_a_certified_checkpoint_that_no_step_leads_to_fails(train: Train, swapped: int) -> None:
    job = train(swapped=swapped)
    for _ in range(2):
        replay = job.plan()
        with pytest.raises(InvalidStepError, match=f"step {swapped} starts from|after {swapped} steps does not follow"):
            await first_false_step(replay, backward_workers(replay))


async def test_a_later_error_does_not_hide_a_false_step(train: Train) -> None:
    replay = train([2], swapped=15).plan()
    assert await first_false_step(replay, backward_workers(replay)) == 2


@pytest.mark.parametrize("false", [(), (21,)])
async def test_bad_checkpoints_cost_only_time(train: Train, false: tuple[int, ...]) -> None:
    job = train(false)
    forged = job.kept.load(job.certified.model.program, 5)
    forged.parameters[0] += 1
    job.kept.add(forged)
    job.kept.path(8).write_bytes(job.kept.path(8).read_bytes()[:-9])
    job.kept.path(9).touch()
    job.kept.path(10).mkdir()
    for step in (20, 1000):
        job.kept.path(step).write_bytes(job.kept.path(STEPS).read_bytes())
    replay = job.plan()
    assert [each.step for each in replay.stretches] == [0, 13, 19]
    job.kept.path(13).unlink()
    assert await first_false_step(replay, backward_workers(replay)) == min(false, default=None)


def denies(before: TrainState, _reached: TrainState) -> TrainState:
    return before


def miscalculates(_before: TrainState, reached: TrainState) -> TrainState:
    reached.parameters[0] += 1
    return reached


def dies(_before: TrainState, _reached: TrainState) -> TrainState:
    raise HydraError("it died")


@pytest.mark.parametrize("fault", [denies, miscalculates, dies])
@pytest.mark.parametrize("false", [(), (15,)])
async def test_faulty_workers_change_no_verdict(train: Train, fault: Fault, false: tuple[int, ...]) -> None:
    replay = train(false).plan()
    assert await first_false_step(replay, backward_workers(replay, fault)) == min(false, default=None)


async def test_the_verifier_finishes_when_no_worker_starts(train: Train, caplog: pytest.LogCaptureFixture) -> None:
    def start() -> contextlib.AbstractAsyncContextManager[ReplayWorker]:
        raise HydraError("out of memory")

    assert await first_false_step(train([15]).plan(), [start]) == 15
    assert "out of memory" in caplog.text and "no worker is left" in caplog.text


async def test_an_interrupted_replay_resumes_from_its_last_true_state(train: Train) -> None:
    def interrupt_first_stretch(before: TrainState, reached: TrainState) -> TrainState:
        if before.step == 1:
            running.cancel()
        return reached

    job = train()
    replay = job.plan()
    running = asyncio.create_task(first_false_step(replay, backward_workers(replay, interrupt_first_stretch)))
    with pytest.raises(asyncio.CancelledError):
        await running

    replayed: list[int] = []
    resumed = replace(job.plan(), on_progress=replayed.append)
    assert await first_false_step(resumed) is None and sum(replayed) == STEPS - 1
    assert job.saved.steps() == [STEPS]


async def test_a_replay_leads_to_the_last_true_checkpoint(train: Train, caplog: pytest.LogCaptureFixture) -> None:
    job = train([13])
    state, _ = await job.plan().run()
    assert not caplog.messages
    assert job.certified.latest_state(job.kept, state.step).step == 13
    job.kept.path(13).write_bytes(b"damaged")
    assert job.certified.latest_state(job.kept, state.step).step == 8
