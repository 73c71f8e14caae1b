"""Check a training job's steps one by one: their signatures, their place in the swarm's log, and their update's norm.

These checks are cheap and need no model. Whether a gradient is true is found out later, by recomputing a sample.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.errors import CollectiveError
from hydra_node.allreduce.tensor import bounds
from hydra_node.allreduce.tensor.vectors import from_bytes
from hydra_node.compute.data.sampler_state import SamplerState
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.optim.optimizers import norm
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs.segments import InvalidStepError, SignatureVerifier, SignedStep, check_signed
from hydra_node.runner.replay import Offense, false_sample_counts, sampler_after

EMPTY_STEPS = 8
"""The tolerance, in global batches, of the rule that a job's steps must train on half of their planned samples.

A validator refuses a step if the samples trained so far fall short of that half by more than this tolerance.
"""


@dataclass(frozen=True, slots=True)
class RefutedStep:
    """A training step whose signed record is false on its face, because a trainer claims the wrong number of samples.

    Attributes:
        step: The step.
        culprits: The offense of each guilty trainer, by peer ID.
    """

    step: SignedStep
    culprits: dict[str, Offense]


class Follower:
    """A validator's own copy of a job's training state, which it advances by checking and applying the trainers' steps.

    One instance covers one launch, that is, one run of the trainers' swarm between restarts. It blocks, and is not
    thread-safe.

    Args:
        spec: The job's spec.
        state: The training state after the last certified step. The follower modifies it.
        swarm: The ID of the launch's swarm, which the trainers' signatures cover.
        roster: The launch's first members and first step.

    Attributes:
        views: The log entries that have changed the swarm's membership so far, each signed by the members before it.
    """

    def __init__(self, spec: TrainingSpec, state: TrainState, swarm: bytes, roster: Roster) -> None:
        self.state = state
        self.views: list[Entry] = []
        self._spec = spec
        self._swarm = swarm
        self._roster = roster
        self._last: Entry | None = None
        self._log: Log | None = None

    def locate(self, views: Sequence[Entry], previous: Entry, digest: bytes) -> None:
        """Find the place in the swarm's log from which to go on, when following begins in the middle of a launch.

        Args:
            views: The changes of the swarm's membership from the start of the launch.
            previous: The log entry of the last certified step.
            digest: The digest of that step's record, as it is on chain.

        Raises:
            InvalidStepError: `previous` is another step, or the `views` do not lead to it.
        """
        if records.digest(previous.record) != digest:
            raise InvalidStepError("a peer sent another step than the certified one")
        last = Entry(previous.record, previous.commit_proof)
        self._open_log([*views, last])
        self.views = list(views)
        self._last = last

    def check(
        self,
        new_views: Sequence[Entry],
        entry: Entry,
        trainers: Collection[str],
        keep: Callable[[SignedStep, TrainState], None],
    ) -> SignedStep | RefutedStep:
        """Check the next training step, and apply its update to the state unless the step is false.

        Args:
            new_views: The changes of the swarm's membership since the last step.
            entry: The step's log entry, with the trainers' votes and the summed gradient.
            trainers: The peer IDs whose signatures are backed by stake.
            keep: Called with the checked step and the state before it, which is the last chance to save that state.

        Returns:
            The step in the form in which it is certified, or what is false about it. Only in the first case has the
            state advanced.

        Raises:
            InvalidStepError: The step cannot be certified, though nobody has provably lied. Nothing has changed.
        """
        spec = self._spec
        record = entry.record
        if not isinstance(record, StepRecord):
            raise InvalidStepError("a peer sent a view in place of a step")
        log = self._extended_log(new_views, entry)
        result = from_bytes(entry.result)
        step = SignedStep.of(record, result)
        check_signed(step, {self._swarm}, trainers, spec.parameters)
        sampler = sampler_after(spec, self.state, record)
        self._check_terms(record, sampler)

        culprits = false_sample_counts(record)
        if culprits:
            return RefutedStep(step, culprits)

        # Somebody has lied, but only a replay could tell an owner's false sum from a contributor's false norm.
        if not norm(result) < bounds.audit_limit(record.norms, record.weights, record.codec):
            raise InvalidStepError(f"the result of step {record.step} is longer than its contributions allow")

        keep(step, self.state)
        self.state.apply(result, sampler)
        self.views += new_views
        self._last = Entry(record, entry.commit_proof)
        self._log = log
        return step

    def _extended_log(self, new_views: Sequence[Entry], entry: Entry) -> Log:
        """Check that the step continues the swarm's log, so that no minority of trainers can take its work."""
        following = [*new_views, entry]
        log = self._log
        self._log = None  # appending changes it, and the step may yet be refused
        if log is None:
            log = self._open_log([following.pop(0)] if self._last is None else [*self.views, self._last])
        try:
            for each in following:
                log.append(each)
        except CollectiveError as error:
            raise InvalidStepError(f"step {entry.record.step} does not continue the log: {error.what}") from error
        return log

    def _open_log(self, proof: Sequence[Entry]) -> Log:
        try:
            return Log.from_proof(self._swarm, SignatureVerifier(), 0, proof, self._roster)
        except CollectiveError as error:
            raise InvalidStepError(f"the views are not those of this launch: {error.what}") from error

    def _check_terms(self, record: StepRecord, sampler: SamplerState) -> None:
        """Refuse steps that would use up the job without training it, even if every signer is truthful."""
        spec = self._spec
        if record.codec != spec.codec or not record.is_clipped_correctly(spec.clip, spec.max_grad_norm):
            raise InvalidStepError(f"step {record.step} has another codec or other clip factors than the job")
        if len(record.contributors) > spec.seats:
            raise InvalidStepError(f"step {record.step} has more contributors than the job has seats")
        trained = sum(sampler.credited.values())
        if 2 * trained < (record.step + 1 - 2 * EMPTY_STEPS) * spec.global_batch:
            raise InvalidStepError(f"the steps up to {record.step} leave out more than half of their samples")
