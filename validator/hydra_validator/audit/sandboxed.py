"""Everything that reads a training job's graphs, samples and states. A validator calls these functions in a sandbox.

A job has two sandboxes, so that following never waits for a replay. One keeps the follower between calls, and the
other the model. A new child loads the model again, and its follower is resumed from the journal.
"""

import functools
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.tensor.vectors import from_bytes
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import FlatModel, check_first_gradient
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState, checkpoint_buffers
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.disk import atomic_write
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.ipfs.kubo.piped import PipedClient
from hydra_node.protocol.jobs import estimate
from hydra_node.protocol.jobs.job_files import TrainingJob
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, store_evidence
from hydra_node.runner import accusations
from hydra_node.runner.journal import Journal, checkpoint_interval
from hydra_node.runner.replay import Offense, ReplayVerdict, replay_contribution, replay_in_parts, sampler_after
from hydra_validator.audit.follower import Follower, RefutedStep

MAX_OPERATIONS_PER_SECOND = 2e11  # more than one processor core achieves


class FollowerLostError(HydraError):
    """The child that followed the job has been replaced."""


class JobSettings(NamedTuple):
    """The description of a job that a validator passes to each call in its sandbox.

    Attributes:
        terms: The job's TrainingTerms as JSON, because amounts of tokens exceed MessagePack's integers.
        journal: The folder of the validator's journal.
        tag: The prefix of the pins that are deleted when the job ends.
    """

    job_id: int
    spec: TrainingSpec
    terms: bytes
    device: str
    journal: str
    tag: str


class OfferedStep(NamedTuple):
    """A step of a `launch`, with the `views` since the last step. It `is_stored` if it comes from the journal."""

    launch: int
    views: list[Entry]
    entry: Entry
    is_stored: bool


class AppliedStep(msgspec.Struct, tag=True):
    """A step that was applied, and the digest of the `state` after it."""

    step: SignedStep
    state: bytes


class Refutation(msgspec.Struct, tag=True):
    """A false step: the offense of each culprit's peer, and the CID of the file that proves it."""

    culprits: dict[str, Offense]
    evidence: str


class ReplayProgress(NamedTuple):
    """Whether a replay `is_finished`, the processor `seconds` that it has taken so far, and what it has `refuted`."""

    is_finished: bool
    seconds: float
    refuted: Refutation | None = None


# Before accepting


def working_bytes(settings: JobSettings) -> int:
    """Validate the graphs, and return `profiler.working_bytes`. Raises HydraError."""
    return profiler.working_bytes(_open_program(settings))


def run_trial(settings: JobSettings, window: int) -> tuple[float, float]:
    """Read every sample, and try the model.

    Returns:
        The samples per second that this machine replays, and its seconds for the costliest step.

    Raises:
        HydraError: An input is invalid, or this machine is too small, or no machine could keep the `window`.
    """
    with PipedClient() as ipfs:
        job = _open_job(ipfs, settings)
        operations = max(1.0, _mean_operations(ipfs, job))
        _check_window(job.spec, MAX_OPERATIONS_PER_SECOND / operations, window)
        model = _build_model(job, settings.device)
        return profiler.measure(model, job.samples), profiler.worst_step_seconds(model, job.samples)


@functools.lru_cache(maxsize=1)
def _open_program(settings: JobSettings) -> Program:
    """Checking and planning the graphs takes seconds, and the child that has tried a job usually goes on with it."""
    return open_program(PipedClient(), settings.spec)


def _open_job(ipfs: IpfsClient, settings: JobSettings) -> TrainingJob:
    program = _open_program(settings)
    terms = msgspec.json.decode(settings.terms, type=TrainingTerms)
    samples, held_out = open_samples(ipfs, program).split(settings.spec)
    return TrainingJob(settings.job_id, settings.spec, program, terms, samples, held_out)


def _build_model(job: TrainingJob, device: str) -> FlatModel:
    """Return a job's model, once this machine has passed the self-test and reproduced the first gradient."""
    model = profiler.build_model_within_memory(job.program, device)
    check_first_gradient(model, job.samples, job.spec.first_gradient)
    return model


def _check_window(spec: TrainingSpec, samples_per_s: float, window: int) -> None:
    needed = estimate.audit_window(spec, samples_per_s)
    if needed > window:
        raise HydraError(f"an audit may take {needed:,} s, but the window is {window:,} s")


def _mean_operations(ipfs: IpfsClient, job: TrainingJob) -> float:
    """Check every sample that the job trains on, and return `profiler.mean_operations`."""
    batches = open_samples(ipfs, job.program).scan(job.spec)
    lengths = np.concatenate([batch.lengths_or_zeros().astype(np.int32) for batch in batches])
    return profiler.mean_operations(job.program, lengths)


# Following


@dataclass
class _StepReplay:
    """The replay of the whole step in `file`, between two of its parts."""

    file: str
    parts: Iterator[ReplayVerdict | None]
    seconds: float = 0.0


class _Loaded:
    """What a child keeps between calls."""

    def __init__(self, settings: JobSettings) -> None:
        self.ipfs = PipedClient()
        self.job = _open_job(self.ipfs, settings)
        self.device = settings.device
        self.journal = Journal(Path(settings.journal))
        self.follower: Follower | None = None
        self.rewound: TrainState | None = None
        self.step_replay: _StepReplay | None = None

    @functools.cached_property
    def model(self) -> FlatModel:
        return _build_model(self.job, self.device)

    def require_follower(self) -> Follower:
        if self.follower is None:
            raise FollowerLostError("the sandbox has restarted, so following resumes at the head")
        return self.follower


_load = functools.lru_cache(maxsize=1)(_Loaded)


def prepare(settings: JobSettings) -> None:
    """Open the job, so that the first step need not wait for it."""
    _load(settings)


def import_state(settings: JobSettings, folder: str, step: int, digest: bytes) -> bool:
    """Save the state after `step` steps, and return True, if the journal in `folder` leads to one with `digest`."""
    loaded = _load(settings)
    state = Journal(Path(folder)).rebuild(loaded.job.program, step, digest)
    if state is not None:
        loaded.journal.add_state(state)
    return state is not None


def resume(settings: JobSettings, step: int, digest: bytes, swarm: bytes, roster: Roster) -> bool:
    """Follow a launch from the state with `digest` after `step` steps. Return False if the journal lacks it."""
    loaded = _load(settings)
    loaded.rewound = None
    state = loaded.journal.rebuild(loaded.job.program, step, digest)
    if state is not None:
        loaded.follower = Follower(settings.spec, state, swarm, roster)
    return state is not None


def locate(settings: JobSettings, offer: OfferedStep, digest: bytes) -> None:
    """Run `Follower.locate` and store the step. Raises InvalidStepError or FollowerLostError."""
    loaded = _load(settings)
    loaded.require_follower().locate(offer.views, offer.entry, digest)
    loaded.journal.add_proof(offer.launch, offer.views, offer.entry)


def check(
    settings: JobSettings, offer: OfferedStep, trainers: frozenset[str], save_as: str, *, floor: int, keep: list[int]
) -> AppliedStep | Refutation:
    """Run `Follower.check`, and store the step or the evidence against it.

    If the step was drawn, it is also saved for `replay` in the file `save_as`, which is otherwise empty.
    The journal must still reach the step `floor`, and retain the checkpoints of the steps in `keep`.

    Raises:
        InvalidStepError: The step cannot be certified. Nothing has changed.
        FollowerLostError: `resume` must be called first.
    """
    loaded = _load(settings)
    follower = loaded.require_follower()
    outcome = follower.check(offer.views, offer.entry, trainers, functools.partial(_save, save_as))
    if isinstance(outcome, RefutedStep):
        charge = accusations.Charge.of(outcome.step, outcome.culprits)
        evidence = accusations.publish_evidence(loaded.ipfs, charge, follower.state, settings.tag)
        return Refutation(outcome.culprits, evidence)
    if not offer.is_stored:
        loaded.journal.add_step(offer.launch, follower.views, offer.entry)
    loaded.journal.checkpoint(follower.state, floor, checkpoint_interval(settings.spec), keep)
    return AppliedStep(outcome, follower.state.digest())


def rewind(settings: JobSettings, step: int, digest: bytes) -> None:
    """Prepare `apply_certified` for the steps that follow the state with `digest` after `step` steps."""
    loaded = _load(settings)
    loaded.rewound = loaded.journal.rebuild(loaded.job.program, step, digest)


def apply_certified(settings: JobSettings, certified: SignedStep, entry: Entry, save_as: str) -> None:
    """Like `check`, for a step that the chain already names. Neither the follower nor the journal changes.

    Raises:
        InvalidStepError: `entry` does not hold the result of that step.
        FollowerLostError: The state before it is not available.
    """
    state = _load(settings).rewound
    if state is None:
        raise FollowerLostError("the state before them is lost")
    record = certified.record
    is_complete = len(entry.result) == state.parameters.nbytes
    if not is_complete or SignedStep.of(record, from_bytes(entry.result)) != certified:
        raise InvalidStepError(f"a peer sent another step {record.step} than the certified one")
    sampler = sampler_after(settings.spec, state, record)
    _save(save_as, certified, state)
    state.apply(from_bytes(entry.result), sampler)


def _save(file: str, step: SignedStep, before: TrainState) -> None:
    if file:
        with atomic_write(Path(file)) as opened:
            opened.writelines(accusations.encode_evidence(accusations.Charge(step), before))


# Replaying


def load_model(settings: JobSettings) -> int:
    """Load the model unless that is done, and return its number of trainable parameters."""
    return _load(settings).model.size


def measure(settings: JobSettings) -> float:
    """Return the samples per second that this machine replays."""
    loaded = _load(settings)
    return profiler.measure(loaded.model, loaded.job.samples)


def replay(settings: JobSettings, file: str, peer: str | None) -> ReplayProgress:
    """Recompute one contribution of a saved step: that of `peer`, or else the next part of the whole step.

    Raises:
        InvalidStepError: The sponsor's samples cannot be read.
    """
    loaded = _load(settings)
    model = loaded.model
    started = time.process_time()
    if peer is None:
        verdict, seconds = _replay_next_part(loaded, file)
    else:
        step, state = _read_saved(loaded, file)
        verdict = replay_contribution(model, loaded.job.samples, state, step.record, peer)
        seconds = time.process_time() - started
    if verdict is None or not verdict.culprits:
        return ReplayProgress(verdict is not None, seconds)
    step, state = _read_saved(loaded, file)
    charge = accusations.Charge.of(step, verdict.culprits)
    evidence = accusations.publish_evidence(loaded.ipfs, charge, state, settings.tag)
    return ReplayProgress(True, seconds, Refutation(verdict.culprits, evidence))


def _replay_next_part(loaded: _Loaded, file: str) -> tuple[ReplayVerdict | None, float]:
    started = time.process_time()
    running = loaded.step_replay
    loaded.step_replay = None  # after an error, the replay begins anew
    if running is None or running.file != file:
        step, state = _read_saved(loaded, file)
        running = _StepReplay(file, replay_in_parts(loaded.model, loaded.job.samples, state, step))
    verdict = next(running.parts)
    running.seconds += time.process_time() - started
    if verdict is None:
        loaded.step_replay = running
    return verdict, running.seconds


def _read_saved(loaded: _Loaded, file: str) -> tuple[SignedStep, TrainState]:
    charge, state = accusations.parse_evidence(Path(file).read_bytes(), loaded.model)
    return charge.step, state


# Voting


def judge(settings: JobSettings, case: accusations.Case) -> accusations.Judgment:
    """Replay an accusation. Raises StorageError."""
    loaded = _load(settings)
    return accusations.judge(loaded.ipfs, loaded.job, loaded.model, case)


def keep_state(settings: JobSettings, step: int, digest: bytes, *, closing: bool) -> str | None:
    """Keep the state with `digest` after `step` steps for the other voters.

    Returns:
        The CID of the stored model if the round is `closing`, and otherwise "". None if the journal lacks the state.
    """
    loaded = _load(settings)
    program = loaded.job.program
    journal = loaded.journal
    state = journal.rebuild(program, step, digest)
    if state is None:
        return None
    if step and step not in journal.states():
        journal.add_state(state)
    if not closing:
        return ""
    return store_evidence(loaded.ipfs, checkpoint_buffers(program, state.parameters, step), settings.tag)


def trace(settings: JobSettings, step: int, digest: bytes, seed: bytes) -> bytes | None:
    """Return the trace of the samples that `seed` draws at a state, or None if the journal lacks the state."""
    loaded = _load(settings)
    job = loaded.job
    state = loaded.journal.rebuild(job.program, step, digest)
    if state is None:
        return None
    positions = job.spec.steps * job.spec.global_batch
    position = int.from_bytes(seed) % positions
    stop = min(position + job.program.manifest.micro_batch, positions)
    samples = job.samples.draw(Sampler(job.spec.seed, len(job.samples)), [(position, stop)])
    loaded.model.load(state.parameters)
    return loaded.model.gradient(job.program.first_micro_batch(samples)).trace.tobytes()
