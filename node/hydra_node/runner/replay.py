"""The audit itself: recompute one training step, and name whoever signed something false.

Validators, jurors and `hydra-node job verify` all call `replay`. It is exact, so they agree. It reads only what is
signed and the job's spec, so an accuser cannot frame anybody by changing the rest of a record. A GPU can only
find a gradient true: the CPU recomputes any gradient that seems false.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

import numpy as np

from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import CODECS, quantize, rounding_key
from hydra_node.compute.data.sampler import InvalidPositionError, Sampler
from hydra_node.compute.data.sampler_state import InvalidPlanError, SamplerState, count_positions
from hydra_node.compute.data.samples import InvalidSamplesError, SampleSource
from hydra_node.compute.engine.contribution import attachment, contribution
from hydra_node.compute.engine.model import Gradient, Model, confirm_on_cpu
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.optim.optimizers import Vector, norm
from hydra_node.compute.spec import EngineSpec
from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.protocol.jobs.segments import InvalidStepError, SignedStep


class Offense(Enum):
    """What a trainer did wrong in an audited training step.

    Each value is a phrase for messages, which follows the trainer's name, as in "Ann signed a false gradient".
    """

    SAMPLES = "claimed other samples than it was assigned"
    GRADIENT = "signed a false gradient"
    NORM = "signed a false norm"
    EXECUTION = "signed a false loss, or a gradient that it had not computed"
    SUM = "signed a false sum"


@dataclass(frozen=True, slots=True)
class ReplayVerdict:
    """The outcome of recomputing a training step to check it.

    Attributes:
        culprits: The offense of each peer that signed something false. Empty if the step is true.
        result: The step's true averaged gradient, or None if a trainer's gradient was false or only one was replayed.
    """

    culprits: dict[str, Offense]
    result: Vector | None = None


def replay(model: Model, samples: SampleSource, state: TrainState, step: SignedStep) -> ReplayVerdict:
    """Audit a training step by recomputing it, and return which trainers signed a false gradient or sum.

    The gradients are judged first, and the sums only if all gradients are true.

    Args:
        model: Runs the job's program. Its parameters are overwritten.
        samples: The job's training split.
        state: The training state before the step. It is not changed.
        step: A step that has passed `check_signed`.

    Returns:
        The verdict. An error of this machine, such as a lack of memory, propagates and never becomes one.

    Raises:
        InvalidStepError: The step does not follow from `state`, or the sponsor's samples are invalid.
    """
    return next(verdict for verdict in replay_in_parts(model, samples, state, step) if verdict is not None)


def replay_in_parts(
    model: Model, samples: SampleSource, state: TrainState, step: SignedStep
) -> Iterator[ReplayVerdict | None]:
    """Audit a training step like `replay`, but yield None after each trainer's gradient, and the verdict last.

    Other work can use the model in between.
    """
    spec = model.program.spec
    record = step.record
    sampler_after(spec, state, record)  # also bounds the work

    culprits = false_sample_counts(record)
    # Negative zero is the additive identity that also keeps the sign of a zero, as in an owner's sum.
    total = np.full(model.size, -0.0, vectors.DTYPE)
    weights = record.weights
    for index, peer in enumerate(record.contributors):
        if record.samples[index] and peer not in culprits:
            computed, offense = _audit(model, samples, state, record, peer)
            if offense is not None:
                culprits[peer] = offense
            vectors.sum_into(total, [computed.vector], [weights[index]], initial=total)
            yield None
    if culprits:
        yield ReplayVerdict(culprits)
        return

    # The same seed gives the same rounding as the owners used, so the digests of true sums match bit for bit.
    result = quantize(total, CODECS[spec.codec], rounding_key(record.step))
    yield ReplayVerdict(dict.fromkeys(_false_owners(step, result), Offense.SUM), result)


def replay_contribution(
    model: Model, samples: SampleSource, state: TrainState, record: StepRecord, peer: str
) -> ReplayVerdict:
    """Recompute only `peer`'s gradient in a training step, and return whether what it signed is false.

    The step's signatures must have been checked. A full `replay` convicts whomever this convicts.
    """
    _, offense = _audit(model, samples, state, record, peer)
    return ReplayVerdict({} if offense is None else {peer: offense})


def false_sample_counts(record: StepRecord) -> dict[str, Offense]:
    """Return the trainers in a step's record that claim another number of samples than they were assigned.

    No gradient needs to be computed for that.
    """
    claims = zip(record.contributors, record.samples, strict=True)
    return {peer: Offense.SAMPLES for peer, count in claims if count != count_positions(record.ranges.get(peer, ()))}


def sampler_after(spec: EngineSpec, state: TrainState, record: StepRecord) -> SamplerState:
    """Check that a step's record follows from the training `state`, and return the data sampler's state after the step.

    Raises:
        InvalidStepError: The step starts from another state, or its assignment of samples is invalid.
    """
    if record.step != state.step or record.state_digest != state.digest():
        raise InvalidStepError(f"step {record.step} starts from another state than the one after the steps before it")
    try:
        return state.sampler_state.after(record.ranges, record.contributors, spec.global_batch)
    except InvalidPlanError as error:
        raise InvalidStepError(f"step {record.step} has an invalid plan: {error.what}") from error


def _audit(
    model: Model, samples: SampleSource, state: TrainState, record: StepRecord, peer: str
) -> tuple[Gradient, Offense | None]:
    """Return the contribution that `peer` should have signed, and its offense, which only the CPU can establish."""

    def compute() -> tuple[Gradient, Offense | None]:
        computed = _recompute(model, samples, state, record, peer)
        return computed, _judge_contribution(record, record.contributors.index(peer), computed)

    return confirm_on_cpu(model, compute, lambda found: found[1] is None)


def _recompute(model: Model, samples: SampleSource, state: TrainState, record: StepRecord, peer: str) -> Gradient:
    """Return the quantized contribution that `peer` should have signed."""
    spec = model.program.spec
    ranges = record.ranges[peer]
    model.load(state.parameters)
    try:
        batch = samples.draw(Sampler(spec.seed, len(samples)), ranges)
        computed = contribution(model, batch)
    except (InvalidPositionError, InvalidSamplesError, *INVALID_DATA) as error:
        raise InvalidStepError(f"the samples of step {record.step} cannot be read: {error}") from error
    return computed._replace(vector=quantize(computed.vector, CODECS[spec.codec], rounding_key(record.step, ranges)))


def _judge_contribution(record: StepRecord, index: int, computed: Gradient) -> Offense | None:
    peer = record.contributors[index]
    if record.contribution_digests[index] != vectors.vector_digest(computed.vector):
        return Offense.GRADIENT
    # Trainers measure norms while they hash, in an order that may differ between machines.
    true_norm = norm(computed.vector)
    if not true_norm / vectors.NORM_SLACK <= record.norm_of(peer) <= true_norm * vectors.NORM_SLACK:
        return Offense.NORM
    if record.attachments[index] != attachment(computed, record.swarm, record.step, peer):
        return Offense.EXECUTION
    return None


def _false_owners(step: SignedStep, result: Vector) -> list[str]:
    true_chunks = SignedStep.of(step.record, result).chunks
    chunk = vectors.chunk_length(len(result))
    owners = []
    for owner, (start, stop) in step.record.shards.items():
        owned = slice(start // chunk, (stop + chunk - 1) // chunk)
        if step.chunks[owned] != true_chunks[owned]:
            owners.append(owner)
    return owners
