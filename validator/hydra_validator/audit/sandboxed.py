"""Everything that reads a training job's graphs, samples and states. A validator calls these functions in a sandbox.

A *sandbox* is a confined child process with limits on time and memory. A job has two, so that checking new steps never
waits for a replay. One keeps the `Follower` between calls, and the other the model. After a crash, a new process loads
the model again, or resumes the follower from the *journal*, which is the validator's checkpoints and steps on disk.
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
from hydra_node.compute.exact import devices
from hydra_node.compute.exact.execution import CPU
from hydra_node.compute.inputs import open_program, open_samples
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.sandbox_pipe import PipedClient
from hydra_node.protocol.jobs import estimate
from hydra_node.protocol.jobs.job_files import TrainingJob
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep, store_evidence
from hydra_node.runner import accusations
from hydra_node.runner.journal import Journal, checkpoint_interval
from hydra_node.runner.replay import Offense, ReplayVerdict, replay_contribution, replay_in_parts, sampler_after
from hydra_validator.audit.follower import Follower, RefutedStep


class FollowerLostError(HydraError):
    """The sandbox no longer has the training state that it was following, as after a crash. Following must resume."""


class JobSettings(NamedTuple):
    """The description of a training job that a validator passes to each function that it calls in a sandbox.

    Attributes:
        job_id: The job's ID.
        spec: The job's spec.
        terms: The job's `TrainingTerms` as JSON, because amounts of tokens exceed MessagePack's integers.
        device: Where to replay: "auto", "cpu", or cards such as "cuda:0". Only the CPU convicts, judges or votes.
        journal: The folder with the validator's checkpoints and steps of the job.
        tag: The prefix of the tags under which the sandbox pins files. They are deleted when the job ends.
    """

    job_id: int
    spec: TrainingSpec
    terms: bytes
    device: str
    journal: str
    tag: str


class OfferedStep(NamedTuple):
    """A training step that a validator has obtained, but has not checked yet.

    Attributes:
        launch: The number of the swarm's run, between two restarts, to which the step belongs.
        views: The changes of the swarm's membership since the previous step.
        entry: The step's log entry, with its signed record and its summed gradient.
        is_stored: Whether it comes from the validator's own journal, and not from a peer.
    """

    launch: int
    views: list[Entry]
    entry: Entry
    is_stored: bool


class AppliedStep(msgspec.Struct, tag=True):
    """The outcome of a successful `check`: the `step`, and the digest of the training `state` after it was applied."""

    step: SignedStep
    state: bytes


class Refutation(msgspec.Struct, tag=True):
    """The finding that a training step is false.

    Attributes:
        culprits: The offense of each trainer that signed something false, by peer ID.
        evidence: The CID of the file with which anybody can confirm that.
    """

    culprits: dict[str, Offense]
    evidence: str


class ReplayProgress(NamedTuple):
    """How far the recomputation of a gradient or of a whole step has got after one call of `replay`.

    Attributes:
        is_finished: Whether there is a verdict. A whole step takes several calls.
        seconds: The time for which the replay has kept a processor or a GPU busy so far.
        refuted: What is false, or None if nothing has proved false.
    """

    is_finished: bool
    seconds: float
    refuted: Refutation | None = None


# Before accepting


def working_bytes(settings: JobSettings) -> int:
    """Validate a job's computation graphs, and return the bytes of working memory that running them takes.

    Raises:
        HydraError: The graphs are invalid.
    """
    return profiler.working_bytes(_open_program(settings))


def run_trial(settings: JobSettings, window: int) -> tuple[float, float]:
    """Validate every sample of a job and time its model, so that a validator can decide whether to accept the job.

    The CPU is timed, whatever the device, because it must confirm within the window whatever a GPU finds false.

    Returns:
        The samples per second that this machine recomputes, and its seconds for the costliest possible step.

    Raises:
        HydraError: An input is invalid, or this machine is too small, or far too slow to audit the job within its
            voting `window` of so many seconds.
    """
    ipfs = PipedClient()
    job = _open_job(ipfs, settings)
    operations = max(1.0, _mean_operations(ipfs, job))
    # No graph is faster than a plain product, so this declines a hopeless job without running it. The count of its
    # operations is an upper bound, by as much as a sponsor's stated costs may be off.
    _check_window(job.spec, profiler.COST_TOLERANCE * devices.speed(CPU, time.thread_time) / operations, window)
    model = _build_model(job, CPU)
    return profiler.measure_throughput(model, job.samples), profiler.worst_step_seconds(model, job.samples)


@functools.lru_cache(maxsize=1)
def _open_program(settings: JobSettings) -> Program:
    """Return the job's program. It is cached: planning takes seconds, and the process of the trial usually goes on."""
    return open_program(PipedClient(), settings.spec)


def _open_job(ipfs: Blocks, settings: JobSettings) -> TrainingJob:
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


def _mean_operations(ipfs: Blocks, job: TrainingJob) -> float:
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
    """What a sandbox's process keeps between calls."""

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
    """Open a job's program and samples in this sandbox in advance, so that checking the first step need not wait."""
    _load(settings)


def import_state(settings: JobSettings, folder: str, step: int, digest: bytes) -> bool:
    """Rebuild a training state from a peer's journal that was downloaded to `folder`, and add it to the own journal.

    Returns:
        Whether the peer's journal leads to a state with this `digest` after `step` steps. If not, nothing is added.
    """
    loaded = _load(settings)
    state = Journal(Path(folder)).rebuild(loaded.job.program, step, digest)
    if state is not None:
        loaded.journal.add_state(state)
    return state is not None


def resume(settings: JobSettings, step: int, digest: bytes, swarm: bytes, roster: Roster) -> bool:
    """Begin to check a job's steps from the training state with this `digest` after `step` steps.

    `swarm` and `roster` identify the current run of the trainers' swarm, and its first members.

    Returns:
        False if the validator's journal cannot rebuild that state.
    """
    loaded = _load(settings)
    loaded.rewound = None
    state = loaded.journal.rebuild(loaded.job.program, step, digest)
    if state is not None:
        loaded.follower = Follower(settings.spec, state, swarm, roster)
    return state is not None


def locate(settings: JobSettings, offer: OfferedStep, digest: bytes) -> None:
    """After `resume`, find the place in the swarm's log from the last certified step `offer`, and store that step.

    `digest` is the digest of that step's record on chain. See `Follower.locate`.

    Raises:
        InvalidStepError: The offer is another step, or does not belong to this run of the swarm.
        FollowerLostError: `resume` must be called first.
    """
    loaded = _load(settings)
    loaded.require_follower().locate(offer.views, offer.entry, digest)
    loaded.journal.add_proof(offer.launch, offer.views, offer.entry)


def check(
    settings: JobSettings, offer: OfferedStep, trainers: frozenset[str], save_as: str, *, floor: int, keep: list[int]
) -> AppliedStep | Refutation:
    """Check the signatures of the next training step and apply it. Then store the step, or the evidence against it.

    Args:
        settings: The job.
        offer: The step.
        trainers: The peer IDs whose signatures are backed by stake.
        save_as: The file in which to save the step and the state before it for `replay`, or "" if it was not drawn.
        floor: The earliest step whose state the journal must still be able to rebuild.
        keep: The steps whose checkpoints the journal must retain.

    Raises:
        InvalidStepError: The step cannot be certified. Nothing has changed.
        FollowerLostError: `resume` must be called first.
    """
    loaded = _load(settings)
    follower = loaded.require_follower()
    outcome = follower.check(offer.views, offer.entry, trainers, functools.partial(_save, save_as))
    if isinstance(outcome, RefutedStep):
        charge = accusations.AccusedPart.of(outcome.step, outcome.culprits)
        evidence = accusations.publish_evidence(loaded.ipfs, charge, follower.state, settings.tag)
        return Refutation(outcome.culprits, evidence)
    if not offer.is_stored:
        loaded.journal.add_step(offer.launch, follower.views, offer.entry)
    loaded.journal.checkpoint(follower.state, floor, checkpoint_interval(settings.spec), keep)
    loaded.journal.add_milestone(follower.state, settings.spec)
    return AppliedStep(outcome, follower.state.digest())


def rewind(settings: JobSettings, step: int, digest: bytes) -> None:
    """Load the earlier training state with this `digest` after `step` steps, from which `apply_certified` goes on."""
    loaded = _load(settings)
    loaded.rewound = loaded.journal.rebuild(loaded.job.program, step, digest)


def apply_certified(settings: JobSettings, certified: SignedStep, entry: Entry, save_as: str) -> None:
    """Apply a certified step that this validator has missed to the state that `rewind` has loaded.

    Neither the follower nor the journal changes.

    Args:
        settings: The job.
        certified: The step as the certificate names it.
        entry: A peer's log entry with the step's summed gradient.
        save_as: The file in which to save the step and the state before it for `replay`, or "" if it was not drawn.

    Raises:
        InvalidStepError: `entry` does not hold the result of that step.
        FollowerLostError: The state before the step is not available.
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
            opened.writelines(accusations.encode_evidence(accusations.AccusedPart(step), before))


# Replaying


def load_model(settings: JobSettings) -> int:
    """Load the job's model in this sandbox unless that is done, and return its number of trainable parameters."""
    return _load(settings).model.size


def measure(settings: JobSettings) -> float:
    """Time the job's model, and return how many samples per second this machine can recompute."""
    loaded = _load(settings)
    return profiler.measure_throughput(loaded.model, loaded.job.samples)


def replay(settings: JobSettings, file: str, peer: str | None) -> ReplayProgress:
    """Recompute one gradient of the step that is saved in `file`, and compare it with what its trainer has signed.

    That is the gradient of `peer`. If `peer` is None, each call does the next part of the whole step, so that more
    urgent work can use the sandbox in between. If something is false, the evidence is stored.

    Raises:
        InvalidStepError: The sponsor's samples cannot be read.
    """
    loaded = _load(settings)
    model = loaded.model
    started = model.cpu_seconds()
    if peer is None:
        verdict, seconds = _replay_next_part(loaded, file)
    else:
        step, state = _read_saved(loaded, file)
        verdict = replay_contribution(model, loaded.job.samples, state, step.record, peer)
        seconds = model.cpu_seconds() - started
    if verdict is None or not verdict.culprits:
        return ReplayProgress(verdict is not None, seconds)
    step, state = _read_saved(loaded, file)
    charge = accusations.AccusedPart.of(step, verdict.culprits)
    evidence = accusations.publish_evidence(loaded.ipfs, charge, state, settings.tag)
    return ReplayProgress(True, seconds, Refutation(verdict.culprits, evidence))


def _replay_next_part(loaded: _Loaded, file: str) -> tuple[ReplayVerdict | None, float]:
    started = loaded.model.cpu_seconds()
    running = loaded.step_replay
    loaded.step_replay = None  # after an error, the replay begins anew
    if running is None or running.file != file:
        step, state = _read_saved(loaded, file)
        running = _StepReplay(file, replay_in_parts(loaded.model, loaded.job.samples, state, step))
    verdict = next(running.parts)
    running.seconds += loaded.model.cpu_seconds() - started
    if verdict is None:
        loaded.step_replay = running
    return verdict, running.seconds


def _read_saved(loaded: _Loaded, file: str) -> tuple[SignedStep, TrainState]:
    charge, state = accusations.parse_evidence(Path(file).read_bytes(), loaded.model)
    return charge.step, state


# Voting


def judge(settings: JobSettings, case: accusations.AccusationContext) -> accusations.Judgment:
    """Decide an accusation by recomputing the accused work, and return who is guilty, if anybody.

    Raises StorageError.
    """
    loaded = _load(settings)
    return accusations.judge(loaded.ipfs, loaded.job, loaded.model, case)


def keep_state(settings: JobSettings, step: int, digest: bytes, *, closing: bool) -> str | None:
    """Save the training state with this `digest` after `step` steps as a checkpoint, which other voters can fetch.

    Returns:
        None if the journal cannot rebuild the state. Otherwise the CID of the stored final model if the round is
        `closing`, that is, after the end of work, and "" if it is not.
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
    """Return bytes that a validator can know only if it has run the job's model, to show in its ballot that it has.

    The bytes are values from the backward pass on one micro-batch, which `seed` selects. The weights are those of the
    training state with this `digest` after `step` steps. The result is None if the validator's checkpoints and steps on
    disk cannot rebuild that state.
    """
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
    with loaded.model.on_cpu():  # nothing would notice a card's wrong bit before the ballot is cast
        return loaded.model.gradient(job.program.first_micro_batch(samples)).trace.tobytes()
