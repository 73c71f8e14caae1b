"""Trains a trusted job in this process, without peers or a chain, to the same bits as a swarm of one trainer would."""

import asyncio
import math
import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

from hydra_node.allreduce.tensor.codec import CODECS, quantize, rounding_key
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel, Model
from hydra_node.compute.engine.state import STATE_VECTORS, InvalidStateError, TrainState
from hydra_node.compute.engine.state_cache import StateCache
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note, Progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.system.sandbox.device_names import own_device

CHECKPOINT_SECONDS = 60.0
PROGRESS_SECONDS = 5.0
DIVERGED_STEPS = 20  # in a row without a finite loss; fewer may be bad batches, whose gradients count as zero
RESUME_FOLDER = "resume"
_TRAINER = "local"

Observer = Callable[[FlatModel, TrainState], bool]


async def run_stoppable[T](work: Callable[[], T]) -> T:
    """Run the blocking computation `work` in a thread that stops soon after the calling task is canceled, as by Ctrl+C.

    On cancellation, the model graphs that `work` runs raise `concurrent.futures.CancelledError`.
    """
    stopping = threading.Event()

    def raise_if_stopping() -> None:
        if stopping.is_set():
            raise CancelledError

    def run() -> T:
        cancellation_check.set(raise_if_stopping)
        return work()

    working = asyncio.create_task(asyncio.to_thread(run))
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        stopping.set()
        await working  # it may still write files, under a lock that the caller holds
        raise


def take_step(model: Model, samples: SampleSource, state: TrainState) -> float:
    """Train for one step on this machine alone, which updates `state` in place, and return the batch's mean loss.

    `samples` is the job's training split.
    """
    spec = model.program.spec
    shares = state.sampler_state.plan({_TRAINER: spec.global_batch})
    ranges = shares[_TRAINER]
    model.load(state.parameters)
    batch = samples.draw(Sampler(spec.seed, len(samples)), ranges)
    computed = contribution(model, batch)
    # The all-reduce quantizes each contribution and then their sum, even if there is only one.
    codec = CODECS[spec.codec]
    sent = quantize(computed.vector, codec, rounding_key(state.step, ranges))
    result = quantize(sent, codec, rounding_key(state.step))
    state.apply(result, state.sampler_state.after(shares, [_TRAINER], spec.global_batch))
    return computed.loss


def train_alone(
    ipfs: Blocks,
    spec: TrainingSpec,
    folder: Path,
    threads: int,
    report: Listener,
    *,
    should_stop: Observer,
    states: StateCache | None = None,
) -> TrainState:
    """Train a whole job on this machine, and return its last state. The job's program runs without a sandbox.

    It blocks, so call it with `run_stoppable`.

    Args:
        ipfs: Holds the job's program and dataset.
        spec: The job.
        folder: Keeps a checkpoint from which another call resumes. It is saved every minute, and on cancellation.
        threads: The CPU threads that compute.
        report: Receives the progress.
        should_stop: Sees the first state and each later one, and says whether to end there. It may use the model.
        states: Keeps the results of the model's frozen layers for each sample.

    Raises:
        InsufficientMemoryError: The model does not fit on this machine.
        HydraError: Training has diverged.
    """
    saved = KeptCheckpoints(folder / RESUME_FOLDER)
    program = open_program(ipfs, spec)
    samples, _ = open_samples(ipfs, program).split(spec)
    device = own_device.get()()
    model = profiler.build_model_within_memory(
        program, device, vectors=STATE_VECTORS + 1, threads=threads, states=states
    )
    state = _load(saved, model)
    if state.step:
        report(Note(f"resuming after step {state.step:,}"))

    first_step = last_finite_step = state.step
    started = saved_at = reported_at = time.monotonic()
    losses = []
    first_pass = math.ceil(len(samples) / spec.global_batch)
    measured_from: Reading | None = None
    while True:
        try:
            if should_stop(model, state) or state.step == spec.steps:
                return state
            losses.append(take_step(model, samples, state))
        except CancelledError:
            saved.keep_only(state)
            raise
        if math.isfinite(losses[-1]):
            last_finite_step = state.step
        elif state.step - last_finite_step >= DIVERGED_STEPS:
            raise HydraError(f"training has diverged: the loss stays {losses[-1]}", remedy="lower --lr")
        now = time.monotonic()
        is_last = state.step == spec.steps
        if is_last or now >= saved_at + CHECKPOINT_SECONDS:
            saved.keep_only(state)
            saved_at = time.monotonic()
        taken = state.step - first_step
        reading = Reading(state.step, now, states.missed_seconds if states else 0)
        interval = min(PROGRESS_SECONDS + (now - started) / 10, CHECKPOINT_SECONDS)  # a long run needs fewer lines
        if is_last or taken == 1 or now >= reported_at + interval:
            left = seconds_left(measured_from, reading, first_pass, spec.steps) if measured_from else None
            report(_progress(spec, state.step, statistics.fmean(losses), left))
            reported_at = now
            losses.clear()
        if taken == 1 or state.step == first_pass:  # the first step also loads the kernels
            measured_from = reading


class Reading(NamedTuple):
    """A clock's `seconds` after a `step`, and how many seconds had gone into frozen layers that were not cached."""

    step: int
    seconds: float
    missed_seconds: float


def seconds_left(earlier: Reading, now: Reading, first_pass: int, steps: int) -> float:
    """Estimate the rest of a job of so many `steps`, whose frozen layers run only during the `first_pass` of them."""
    missed = now.missed_seconds - earlier.missed_seconds
    uncached_steps = (min(first_pass, steps) if now.step <= first_pass else steps) - now.step
    total = (now.seconds - earlier.seconds - missed) * (steps - now.step) + missed * uncached_steps
    return total / (now.step - earlier.step)


def _progress(spec: TrainingSpec, done: int, loss: float, left: float | None) -> Progress:
    text = f"step {done:,} of {spec.steps:,}: loss {loss:.4f}"
    if left and done < spec.steps:
        text += f", about {timedelta(seconds=round(left))} left"
    return Progress(text, done, loss if math.isfinite(loss) else None)


def _load(saved: KeptCheckpoints, model: Model) -> TrainState:
    steps = saved.steps()
    if not steps:
        return TrainState.start(model.program.spec, model)
    try:
        return saved.load_intact(model.program, steps[-1])
    except InvalidStateError as error:
        raise HydraError(
            f"cannot resume from {saved.folder}: {error.what}", remedy="delete it to start over"
        ) from error
