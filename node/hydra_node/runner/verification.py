"""Replay a job's certified steps, trusting neither its trainers nor its committee. This needs no stake or wallet.

The inputs are the job's program and data, and the records that the chain names. Every gradient is computed anew, so a
run that arrives at the certified digest proves that the model is the one that the spec describes. `stretches`
divides such a run into the tasks that are defined here.
"""

import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import numpy as np

from hydra_node.allreduce.tensor.vectors import raw
from hydra_node.chain.bindings.structs import Certificate
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.evaluate import read_checkpoint
from hydra_node.compute.engine.model import Model
from hydra_node.compute.engine.state import InvalidStateError, TrainState, max_state_bytes
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.job_files import checkpoint_limit, load_spec, pin_inputs, swarm_id
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.segments import (
    InvalidEvidenceError,
    InvalidStepError,
    SignedStep,
    check_signed,
    fetch_segment,
    read_evidence,
)
from hydra_node.runner.accusations import Charge
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.replay import Offense, replay, sampler_after
from hydra_node.runner.sandbox import JobSandbox

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FalseCertifiedStep:
    """The `charge` against a certified step that a replay refutes, and the offense of each culprit by wallet."""

    charge: Charge
    culprits: Mapping[str, Offense]


@dataclass(frozen=True, slots=True)
class ReplayTask:
    """Consecutive steps of one segment, with all that a machine without the chain needs to replay them.

    Attributes:
        spec: The job's training spec.
        steps: The steps, whose signatures remain to be checked.
        certificate: The committee's certificate of the segment.
        swarm: The ID of the swarm that took the steps.
        wallets: The wallet of each trainer's peer.
        seconds: The time after which no further step begins.
    """

    spec: TrainingSpec
    steps: Sequence[SignedStep]
    certificate: Certificate
    swarm: bytes
    wallets: Mapping[str, str]
    seconds: float

    def run(self, model: Model, samples: SampleSource, state: TrainState) -> FalseCertifiedStep | None:
        """Apply true steps to `state` until the time is up, or return the first false one. Blocking.

        Raises:
            InvalidStepError: The committee certified a step or a state that does not follow.
        """
        deadline = time.monotonic() + self.seconds
        for step in self.steps:
            _check(step, self.spec, self.swarm, self.wallets)
            verdict = replay(model, samples, state, step)
            if verdict.culprits:
                culprits = {self.wallets[peer]: offense for peer, offense in verdict.culprits.items()}
                return FalseCertifiedStep(Charge.of(step, verdict.culprits), culprits)
            assert verdict.result is not None
            state.apply(verdict.result, sampler_after(self.spec, state, step.record))
            if time.monotonic() >= deadline:
                break
        if state.step == self.certificate.step and state.digest() != self.certificate.state:
            raise InvalidStepError(f"the certified state after {state.step:,} steps does not follow from these steps")
        return None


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
    head: CertifiedHead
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
        head = certified_head_of(client.history, job_id)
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
                    _check(step, self.spec, self.swarms[certification.launch], self.wallets)
                    yield step

    def state_digest(self, step: int) -> bytes:
        """Return the certified digest of the state after `step` steps, from 1 to the head. Raises like `steps`."""
        for certification in self.head.certifications:
            if certification.certificate.step == step:
                return certification.certificate.state
        return next(self.steps(step, step + 1)).record.state_digest

    def is_certified(self, state: TrainState) -> bool:
        """Return whether a state has the certified digest, which does not make it true. Raises like `steps`."""
        return state.digest() == self.state_digest(state.step)

    def read_state(self, path: Path, step: int) -> TrainState | None:
        """Return the certified state after `step` steps if a file holds it, or else warn and return None. Blocking."""
        try:
            size = min(path.stat().st_size, max_state_bytes(self.spec))
            state = TrainState.from_bytes(self.model.program, np.fromfile(path, np.uint8, size).data)
            if state.step != step or not self.is_certified(state):
                raise InvalidStateError("it does not hold the certified state")
        except (OSError, HydraError) as error:
            # If the certified steps are at fault, the replay says so when it arrives there.
            _log.warning("ignoring %s: %s", path, error.what if isinstance(error, HydraError) else error.strerror)
            return None
        return state

    def latest_state(self, checkpoints: KeptCheckpoints, last_step: int) -> TrainState | None:
        """Return the latest certified state among `checkpoints` that has at most `last_step` steps. Blocking."""
        for step in reversed(checkpoints.steps()):
            state = self.read_state(checkpoints.path(step), step) if 0 < step <= last_step else None
            if state is not None:
                return state
        return None

    def task(self, first: int, stop: int, seconds: float) -> ReplayTask:
        """Return the task of replaying from step `first` to `stop` or the segment's end. Raises like `steps`."""
        certification = next(each for each in self.head.certifications if first < each.certificate.step)
        steps = [step for step in fetch_segment(self.ipfs, certification) if first <= step.record.step < stop]
        swarm = self.swarms[certification.launch]
        return ReplayTask(self.spec, steps, certification.certificate, swarm, dict(self.wallets), seconds)


def _check(step: SignedStep, spec: TrainingSpec, swarm: bytes, wallets: Mapping[str, str]) -> None:
    check_signed(step, {swarm}, wallets, spec.parameters)
    # Nobody signs the weights of the sum, so a replay takes them as given.
    if not step.record.is_clipped_correctly(spec.clip, spec.max_grad_norm):
        raise InvalidStepError(f"step {step.record.step} weighs its contributions wrongly")


def check_model(certified: CertifiedJob, cid: str, state: TrainState) -> None:
    """Raise InvalidEvidenceError unless the published model holds the parameters of `state`, bit for bit. Blocking."""
    data = read_evidence(certified.ipfs, cid, checkpoint_limit(certified.spec))
    try:
        published = read_checkpoint(certified.model.program, data)
    except InvalidStateError as error:
        raise InvalidEvidenceError(f"the published model {cid} is invalid: {error.what}") from error
    if raw(published) != raw(state.parameters):
        raise InvalidEvidenceError(f"the published model {cid} does not hold the parameters that the steps lead to")
