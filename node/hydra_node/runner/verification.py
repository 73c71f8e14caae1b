"""Replay a job's certified steps, trusting neither its trainers nor its committee. This needs no stake or wallet.

The inputs are the job's program and data, and the records that the chain names. Every gradient is computed anew, so a
run that arrives at the certified digest proves that the model is the one that the spec describes.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import numpy as np

from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.evaluate import read_checkpoint
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.state import InvalidStateError, TrainState
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.disk import atomic_write
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.head import Certification, Head, head_of
from hydra_node.protocol.jobs.job import checkpoint_limit, load_spec, pin_inputs, swarm_id
from hydra_node.protocol.jobs.registration import committee_peers, enrollment_of
from hydra_node.protocol.jobs.segments import (
    InvalidEvidenceError,
    InvalidStepError,
    SignedStep,
    check_signed,
    fetch_segment,
    read_evidence,
)
from hydra_node.runner.accusations import Charge
from hydra_node.runner.journal import Journal, PeerJournals, protocol_of
from hydra_node.runner.replay import Offense, replay, sampler_after
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.system import filesystem

SAVE_SECONDS = 30.0
SAVE_COST_RATIO = 10  # the lowest ratio of the time spent replaying to the time spent saving
POLL_SECONDS = 5.0  # for validators to say which states they have

_SAVED_NAME = re.compile(r"steps-([0-9]{1,10})-([0-9]{1,10})")


@dataclass(frozen=True, slots=True)
class VerifiedState:
    """A state, and the step `since` which this machine has replayed everything that led to it."""

    since: int
    state: TrainState


@dataclass(frozen=True, slots=True)
class FalseCertifiedStep:
    """The `charge` against a certified step that a replay refutes, and the offense of each culprit by wallet."""

    charge: Charge
    culprits: Mapping[str, Offense]


@dataclass(frozen=True, slots=True)
class CertifiedJob:
    """A job, and what the chain says about its training.

    Attributes:
        job_id: The job's ID.
        spec: Its training spec.
        model: Runs the job's program.
        samples: The job's training split.
        head: The committee's certificates and restarts so far.
        wallets: The wallet of each trainer's peer.
        swarms: The ID of each launch's swarm, by the launch's number.
        ipfs: Provides the certified segments.
    """

    job_id: int
    spec: TrainingSpec
    model: Model
    samples: SampleSource
    head: Head
    wallets: Mapping[str, str]
    swarms: Mapping[int, bytes]
    ipfs: IpfsClient

    @classmethod
    def load(cls, client: ChainClient, ipfs: IpfsClient, job_id: int, sandbox: JobSandbox, threads: int = 1) -> Self:
        """Fetch a job's inputs, open them in `sandbox`, and read the head. Blocking; raises like `JobSandbox.open`."""
        tag = f"verify/{job_id}"
        spec, _ = load_spec(client, ipfs, job_id, tag=tag)
        pin_inputs(ipfs, spec, tag)
        model, samples = sandbox.open(ipfs, spec, WorkerOptions(threads=threads))
        head = head_of(client.history, job_id)
        swarms = {launch: swarm_id(client, job_id, launch) for launch in range(1, head.launch + 1)}
        return cls(job_id, spec, model, samples, head, enrollment_of(client, job_id).wallets, swarms, ipfs)

    def steps(self, first: int, stop: int) -> Iterator[SignedStep]:
        """Yield the certified steps from `first` to before `stop`, once their signatures are checked. Blocking.

        Raises:
            InvalidEvidenceError: A certificate names a file that does not hold its steps.
            InvalidStepError: A step is not properly signed.
            StorageError: No peer provides a segment.
        """
        for certification in self.head.certifications:
            if certification.certificate.step <= first or certification.first_step >= stop:
                continue
            for step in fetch_segment(self.ipfs, certification):
                if first <= step.record.step < stop:
                    self._check(step, certification)
                    yield step

    def state_digest(self, step: int) -> bytes:
        """Return the certified digest of the state after `step` steps, from 1 to the head. Raises like `steps`."""
        for certification in self.head.certifications:
            if certification.certificate.step == step:
                return certification.certificate.state
        return next(self.steps(step, step + 1)).record.state_digest

    def _check(self, step: SignedStep, certification: Certification) -> None:
        spec = self.spec
        check_signed(step, {self.swarms[certification.launch]}, self.wallets, spec.parameters)
        # Nobody signs the weights of the sum, so a replay takes them as given.
        if not step.record.is_clipped_correctly(spec.clip, spec.max_result_norm):
            raise InvalidStepError(f"step {step.record.step} weighs its contributions wrongly")


@dataclass(frozen=True, slots=True)
class SavedProgress:
    """The files from which a verification resumes. `steps-A-B` holds the state after a replay of A up to B."""

    folder: Path

    def nearest(self, certified: CertifiedJob, first: int, stop: int, threads: int = 1) -> VerifiedState | None:
        """Return the furthest progress that is of use for the steps from `first` to before `stop`. Blocking."""
        usable = [(step, since) for since, step in self._spans() if since <= first and step <= stop]
        for step, since in sorted(usable, reverse=True):
            data = np.fromfile(self._path(since, step), np.uint8).data
            with contextlib.suppress(InvalidStateError):
                state = TrainState.from_bytes(certified.model.program, data, threads)
                if state.digest() == certified.state_digest(step):
                    return VerifiedState(since, state)
        return None

    def save(self, progress: VerifiedState) -> None:
        """Save progress atomically, and delete what it supersedes. Blocking."""
        if progress.state.step == progress.since:
            return
        self.folder.mkdir(parents=True, exist_ok=True)
        with atomic_write(self._path(progress.since, progress.state.step)) as file:
            file.writelines(progress.state.buffers())
        for since, step in self._spans():
            if since == progress.since and step < progress.state.step:
                filesystem.discard(self._path(since, step))

    def _path(self, since: int, step: int) -> Path:
        return self.folder / f"steps-{since}-{step}"

    def _spans(self) -> list[tuple[int, int]]:
        names = (_SAVED_NAME.fullmatch(path.name) for path in self.folder.glob("steps-*"))
        return [(int(name[1]), int(name[2])) for name in names if name]


async def verify(
    certified: CertifiedJob,
    progress: VerifiedState,
    stop: int,
    *,
    saved: SavedProgress,
    on_step: Callable[[int], None],
) -> FalseCertifiedStep | None:
    """Replay certified steps until `stop` of them are done, or one is false.

    Args:
        certified: The job.
        progress: Where to begin. Its state advances in place, and ends before the false step if there is one.
        stop: The step before which to stop; at most the head's step.
        saved: Receives the progress regularly, and at the end.
        on_step: Called with the number of steps that are done.

    Returns:
        The first false step, or None if the state has arrived at the certified digest.

    Raises:
        InvalidStepError: The committee certified a step or a state that does not follow. No trainer is to blame.
        InvalidEvidenceError: A certificate names a file that does not hold its steps.
        StorageError: No peer provides a segment.
    """
    state = progress.state
    steps = certified.steps(state.step, stop)
    checkpoints = {each.certificate.step: each.certificate.state for each in certified.head.certifications}
    save_at = time.monotonic()  # at once, so that a full disk shows before hours are spent
    false_step = None
    while state.step < stop:
        false_step = await asyncio.to_thread(_replay_next, certified, state, steps)
        if false_step is not None:
            break
        if state.step in checkpoints and await asyncio.to_thread(state.digest) != checkpoints[state.step]:
            raise InvalidStepError(f"the certified state after {state.step:,} steps does not follow from these steps")
        started = time.monotonic()
        if started >= save_at:
            await asyncio.to_thread(saved.save, progress)
            finished = time.monotonic()
            save_at = finished + max(SAVE_SECONDS, SAVE_COST_RATIO * (finished - started))
        on_step(state.step)
    await asyncio.to_thread(saved.save, progress)
    return false_step


def _replay_next(certified: CertifiedJob, state: TrainState, steps: Iterator[SignedStep]) -> FalseCertifiedStep | None:
    """Replay the next step, and apply it to `state` unless it is false."""
    step = next(steps)
    verdict = replay(certified.model, certified.samples, state, step)
    if verdict.culprits:
        culprits = {certified.wallets[peer]: offense for peer, offense in verdict.culprits.items()}
        return FalseCertifiedStep(Charge.of(step, verdict.culprits), culprits)
    assert verdict.result is not None
    state.apply(verdict.result, sampler_after(certified.spec, state, step.record))
    return None


def check_model(certified: CertifiedJob, cid: str, state: TrainState) -> None:
    """Raise InvalidEvidenceError unless the published model holds the parameters of `state`, bit for bit. Blocking."""
    data = read_evidence(certified.ipfs, cid, checkpoint_limit(certified.spec))
    try:
        published = read_checkpoint(certified.model.program, data)
    except InvalidStateError as error:
        raise InvalidEvidenceError(f"the published model {cid} is invalid: {error.what}") from error
    if raw(published) != raw(state.parameters):
        raise InvalidEvidenceError(f"the published model {cid} does not hold the parameters that the steps lead to")


async def download_nearest(
    host: Host, client: ChainClient, certified: CertifiedJob, steps: range, folder: Path, *, threads: int = 1
) -> TrainState | None:
    """Return the latest state among `steps` that a validator still serves, checked against its certified digest.

    Args:
        host: The peer that asks.
        client: Names the job's committee.
        certified: The job.
        steps: The numbers of completed steps that are of use, from 1 on.
        folder: An existing folder with room for two states.
        threads: The CPU threads that the state's optimizer uses.
    """
    program = certified.model.program
    sources = PeerJournals(host, protocol_of(swarm_id(client, certified.job_id, 0)), certified.spec)
    validators = committee_peers(client, certified.job_id).values()
    with contextlib.suppress(TimeoutError):  # those that have answered will do
        async with asyncio.timeout(POLL_SECONDS):
            await asyncio.gather(*(sources.poll(peer) for peer in validators))
    offered = {step for status in sources.statuses.values() for step in status.states if step in steps}
    with filesystem.scratch_folder("download-", folder) as scratch:
        journal = Journal(scratch / "journal")
        for step in sorted(offered, reverse=True):
            digest = await asyncio.to_thread(certified.state_digest, step)
            state = await sources.download_state(program, step, digest, journal, threads)
            if state is not None:
                return state
    return None
