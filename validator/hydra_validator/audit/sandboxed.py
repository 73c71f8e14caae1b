"""Everything that reads a training job's graphs, samples and states. A validator calls these functions in a sandbox.

The model and the follower stay in the child between calls. A new child loads the model again; its follower is resumed
from the journal.
"""

import functools
import math
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.roster import Roster
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.evaluate import checkpoint_buffers
from hydra_node.compute.engine.model import FlatModel, check_first_gradient
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs import accusations, estimate
from hydra_node.protocol.jobs.job import TrainingJob, open_program, open_samples
from hydra_node.protocol.jobs.journal import Journal
from hydra_node.protocol.jobs.journal_sync import checkpoint_interval
from hydra_node.protocol.jobs.replay import Offence
from hydra_node.protocol.jobs.segments import SignedStep, store_evidence
from hydra_validator.audit.follower import Follower, RefutedStep, evaluated_samples
from hydra_validator.committee.workers import StoreAccess

MAX_OPERATIONS_PER_SECOND = 2e11  # more than one processor core achieves


class WindowTooShortError(HydraError):
    """This machine could not audit the job within its window."""


class FollowerLostError(HydraError):
    """The child that followed the job has been replaced."""


class Setting(NamedTuple):
    """One job on one validator.

    Attributes:
        terms: The job's TrainingTerms as JSON, because amounts of tokens exceed MessagePack's integers.
        journal: The folder of the validator's journal.
        tag: The prefix of the pins that are deleted when the job ends.
    """

    job_id: int
    spec: TrainingSpec
    terms: bytes
    store: StoreAccess
    device: str
    journal: str
    tag: str


class OfferedStep(NamedTuple):
    """A step of an `attempt`, with the `views` since the last step. It `is_stored` if it comes from the journal."""

    attempt: int
    views: list[Entry]
    entry: Entry
    is_stored: bool


class Passed(msgspec.Struct, tag=True):
    """A step that was applied, and the digest of the `state` after it."""

    step: SignedStep
    state: bytes


class Refuted(msgspec.Struct, tag=True):
    """A false step: the offence of each culprit's peer, and the CID of the file that proves it."""

    culprits: dict[str, Offence]
    evidence: str


# Before accepting


def working_bytes(setting: Setting) -> int:
    """Validate the graphs, and return `profiler.working_bytes`. Raises InvalidProgramError."""
    with setting.store.connect() as ipfs:
        return profiler.working_bytes(open_program(ipfs, setting.spec))


def rehearse(setting: Setting, window: int) -> float:
    """Read every sample, try the model, and return the seconds that auditing the whole job takes.

    Raises:
        HydraError: An input is invalid, or this machine is too small, or too slow for a `window` of that many seconds.
    """
    with setting.store.connect() as ipfs:
        job = _open_job(ipfs, setting)
        operations = max(1.0, _mean_operations(ipfs, job))
        _check_window(job.spec, MAX_OPERATIONS_PER_SECOND / operations, window)
        evaluations = _evaluation_operations(job)
        samples_per_s = profiler.measure(_build_model(job, setting.device), job.samples)
    _check_window(job.spec, samples_per_s, window)
    # The sponsor chooses the evaluation's graphs and samples too, so they are priced by their counted operations.
    evaluation_seconds = evaluations / operations / samples_per_s
    return float(max(estimate.audit_seconds(job.spec, samples_per_s), evaluation_seconds))


def _open_job(ipfs: IpfsClient, setting: Setting) -> TrainingJob:
    program = open_program(ipfs, setting.spec)
    terms = msgspec.json.decode(setting.terms, type=TrainingTerms)
    return TrainingJob(setting.job_id, program, terms, *open_samples(ipfs, program).split(setting.spec))


def _build_model(job: TrainingJob, device: str) -> FlatModel:
    """Return a job's model, once this machine has passed the self-test and reproduced the first gradient."""
    model = profiler.build_model_within_memory(job.program, device)
    check_first_gradient(model, job.samples)
    return model


def _check_window(spec: TrainingSpec, samples_per_s: float, window: int) -> None:
    needed = estimate.audit_window(spec, samples_per_s)
    if needed > window:
        raise WindowTooShortError(f"an audit may take {needed:,} s, but the window is {window:,} s")


def _mean_operations(ipfs: IpfsClient, job: TrainingJob) -> float:
    """Check every sample that the job trains on, and return the counted operations of a sample's gradient.

    Timing a few samples would miss rare ones that select a costly graph.
    """
    program = job.program
    operations = samples = 0
    for batch in open_samples(ipfs, program).scan(job.spec):
        for micro_batch in program.micro_batches(batch):
            operations += program.graphs[micro_batch.bucket].gradient.operations * micro_batch.samples
        samples += len(batch)
    return operations / (samples * program.manifest.micro_batch)


def _evaluation_operations(job: TrainingJob) -> int:
    """Check the held-out samples, and return the counted operations of all of the job's evaluations."""
    program = job.program
    operations = 0
    for batch in evaluated_samples(job).batches(program.manifest.micro_batch):
        operations += sum(program.graphs[each.bucket].evaluation.operations for each in program.micro_batches(batch))
    return operations * math.ceil(job.spec.steps / job.spec.segment_steps)


# Following


@dataclass
class _Loaded:
    """What a child keeps between calls."""

    ipfs: IpfsClient
    job: TrainingJob
    model: FlatModel
    journal: Journal
    follower: Follower | None = None

    def require_follower(self) -> Follower:
        if self.follower is None:
            raise FollowerLostError("the sandbox has restarted, so following resumes at the head")
        return self.follower


@functools.lru_cache(maxsize=1)
def _load(setting: Setting) -> _Loaded:
    ipfs = setting.store.connect()
    job = _open_job(ipfs, setting)
    return _Loaded(ipfs, job, _build_model(job, setting.device), Journal(Path(setting.journal)))


def prepare(setting: Setting) -> None:
    """Load the model, so that the first step need not wait for it."""
    _load(setting)


def import_state(setting: Setting, folder: str, step: int, digest: bytes) -> bool:
    """Save the state after `step` steps, and return True, if the journal in `folder` leads to one with `digest`."""
    loaded = _load(setting)
    state = Journal(Path(folder)).rebuild(loaded.job.program, step, digest)
    if state is not None:
        loaded.journal.add_state(state)
    return state is not None


def resume(setting: Setting, step: int, digest: bytes, swarm: bytes, roster: Roster) -> bool:
    """Follow an attempt from the state with `digest` after `step` steps. Return False if the journal lacks it."""
    loaded = _load(setting)
    state = loaded.journal.rebuild(loaded.job.program, step, digest)
    if state is not None:
        loaded.follower = Follower(loaded.job, loaded.model, state, swarm, roster)
    return state is not None


def locate(setting: Setting, offer: OfferedStep, digest: bytes) -> None:
    """Run `Follower.locate` and store the step. Raises InvalidStepError or FollowerLostError."""
    loaded = _load(setting)
    loaded.require_follower().locate(offer.views, offer.entry, digest)
    loaded.journal.add_proof(offer.attempt, offer.views, offer.entry)


def check(
    setting: Setting, offer: OfferedStep, trainers: frozenset[str], rate: float, *, floor: int, keep: list[int]
) -> Passed | Refuted:
    """Run `Follower.check`, and store the step or the evidence against it.

    The journal must still reach the step `floor`, and retain the checkpoints of the steps in `keep`.

    Raises:
        InvalidStepError: The step cannot be certified. Nothing has changed.
        FollowerLostError: `resume` must be called first.
    """
    loaded = _load(setting)
    follower = loaded.require_follower()
    outcome = follower.check(offer.views, offer.entry, trainers, rate)
    if isinstance(outcome, RefutedStep):
        evidence = accusations.publish_evidence(loaded.ipfs, outcome.step, follower.state, setting.tag)
        return Refuted(outcome.culprits, evidence)
    if not offer.is_stored:
        loaded.journal.add_step(offer.attempt, follower.views, offer.entry)
    loaded.journal.checkpoint(follower.state, floor, checkpoint_interval(setting.spec), keep)
    return Passed(outcome, follower.state.digest())


# Voting


def judge(setting: Setting, case: accusations.Case) -> accusations.Judgment:
    """Replay an accusation. Raises StorageError."""
    loaded = _load(setting)
    return accusations.judge(loaded.ipfs, loaded.job, loaded.model, case)


def keep_state(setting: Setting, step: int, digest: bytes, *, closing: bool) -> str | None:
    """Keep the state with `digest` after `step` steps for the other voters.

    Returns:
        The CID of the stored model if the round is `closing`, and otherwise "". None if the journal lacks the state.
    """
    loaded = _load(setting)
    program = loaded.job.program
    journal = loaded.journal
    state = journal.rebuild(program, step, digest)
    if state is None:
        return None
    if step and step not in journal.states():
        journal.add_state(state)
    if not closing:
        return ""
    return store_evidence(loaded.ipfs, checkpoint_buffers(program, state.parameters, step), setting.tag)


def trace(setting: Setting, step: int, digest: bytes, seed: bytes) -> bytes | None:
    """Return the trace of the samples that `seed` draws at a state, or None if the journal lacks the state."""
    loaded = _load(setting)
    job = loaded.job
    state = loaded.journal.rebuild(job.program, step, digest)
    if state is None:
        return None
    positions = job.spec.steps * job.spec.global_batch
    position = int.from_bytes(seed) % positions
    stop = min(position + job.program.manifest.micro_batch, positions)
    samples = job.samples.draw(Sampler(job.spec.seed, len(job.samples)), [(position, stop)])
    loaded.model.load(state.parameters)
    return loaded.model.gradient(samples).trace.tobytes()
