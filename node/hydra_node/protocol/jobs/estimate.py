"""Estimates of a job's time, traffic and disk use, and the defaults that follow from them."""

import math
from typing import NamedTuple

from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.compute.spec import SgdSpec, TrainingSpec, max_segment_steps, vector_format
from hydra_node.protocol.jobs import deterrence

LATENCY_SECONDS = 1.0  # of one step's message rounds between homes
LAN_SPEED = 100e6  # bytes per second
PARAMETERS_PER_SECOND = 6e6  # that one process exchanges, hashes, stores and updates
TIME_MARGIN = 4  # trainers and validators may be this much slower than the sponsor
SEGMENT_SECONDS = 600  # shorter segments cost more gas, and longer ones lose more work in a restart
DEVNET_SEGMENT_SECONDS = 60
MIN_SEGMENTS = 4  # so that validators check one part of a short job while trainers compute the next
MIN_STALL_SECONDS = 900
MIN_DEVNET_STALL_SECONDS = 30

_EVALUATED_SHARE = 1 / 8  # held-out samples that a validator evaluates for each trained one
_ACCUSATIONS = 4  # that a validator is expected to hold, or to judge in one round
_RECORD_BYTES_PER_TRAINER = 1024  # its part of a step's record, and its vote
_LARGE_SWARM = 64


class Estimate(NamedTuple):
    """The needs of each trainer if `min_trainers` equal machines take part.

    Attributes:
        lan_seconds: Duration at LAN_SPEED, without settlement.
        slow_link_seconds: Duration at the spec's `min_link_speed`.
        download_bytes: Initial weights and data.
        upload_bytes: The all-reduce, and the results that validators fetch.
        disk_bytes: Peak disk use.
    """

    lan_seconds: int
    slow_link_seconds: int
    download_bytes: int
    upload_bytes: int
    disk_bytes: int


def estimate(spec: TrainingSpec, samples_per_s: float, input_bytes: int, validators: int) -> Estimate:
    """Estimate a job's needs from one trainer's throughput and the size of the job's weights and data."""
    trainers = spec.min_trainers
    # Reduce-scatter and all-gather each send (n - 1) / n of the vector. Each validator fetches it from one trainer.
    vectors_per_step = (2 * (trainers - 1) + validators) / trainers
    upload = spec.steps * vectors_per_step * vector_format(spec).width
    traffic = input_bytes + upload
    # Trainers wait for validators that fall behind.
    compute = max(spec.steps * _step_seconds(spec, samples_per_s, trainers), audit_seconds(spec, samples_per_s))
    return Estimate(
        lan_seconds=math.ceil(compute + traffic / LAN_SPEED),
        slow_link_seconds=math.ceil(compute + traffic / spec.min_link_speed + spec.steps * LATENCY_SECONDS),
        download_bytes=input_bytes,
        upload_bytes=math.ceil(upload),
        disk_bytes=trainer_disk_bytes(spec, input_bytes),
    )


def checkpoint_bytes(spec: TrainingSpec) -> int:
    """Return the size of the full state: the trainable parameters and the optimizer's vectors, in float32."""
    # With local steps only the outer optimizer has a state, since the inner one starts anew in every step.
    keeps_only_momentum = spec.local is not None or isinstance(spec.optimizer, SgdSpec)
    optimizer_vectors = 1 if keeps_only_momentum else 2
    return 4 * spec.parameters * (1 + optimizer_vectors)


def trainer_disk_bytes(spec: TrainingSpec, input_bytes: int) -> int:
    """Return a trainer's peak disk use, which does not depend on the number of steps.

    It keeps a certified checkpoint, a newer one, and the results since the first: up to two certified segments and two
    uncertified ones.
    """
    results = 4 * spec.segment_steps
    return input_bytes + 2 * checkpoint_bytes(spec) + results * vector_format(spec).width


def validator_disk_bytes(spec: TrainingSpec, input_bytes: int) -> int:
    """Return a validator's peak disk use. Only the records grow with the number of steps."""
    states = 5 + _ACCUSATIONS  # an accusation holds the state before its step
    uncertified_steps = 2 * spec.segment_steps
    steps_between_checkpoints = max(16, 2 * spec.segment_steps)
    results = 2 * steps_between_checkpoints + uncertified_steps
    records = _record_bytes(spec, _LARGE_SWARM)
    return input_bytes + states * checkpoint_bytes(spec) + results * vector_format(spec).width + records


def audit_seconds(spec: TrainingSpec, samples_per_s: float) -> float:
    """Return how long a validator computes for the whole job: it replays some steps, applies all, and evaluates."""
    samples = (spec.audit_rate + _EVALUATED_SHARE) * spec.steps * spec.global_batch
    return samples / samples_per_s + spec.steps * spec.parameters / PARAMETERS_PER_SECOND


def audit_window(spec: TrainingSpec, samples_per_s: float, input_bytes: int = 0) -> int:
    """Return the seconds that a validator with this throughput needs for the longest phase of a vote.

    Steps are checked while the job runs. A voter that has seen none of them, such as a juror, fetches the inputs, the
    records and a checkpoint, and replays only the steps that are accused.
    """
    download = input_bytes + _record_bytes(spec, spec.min_trainers) + checkpoint_bytes(spec)
    replays = _ACCUSATIONS * _step_seconds(spec, samples_per_s, trainers=1)
    return math.ceil(download / spec.min_link_speed + replays)


def default_segment_steps(
    chain_id: int, spec: TrainingSpec, samples_per_s: float, rate_per_sample: int, stake: int
) -> int:
    """Return the steps of SEGMENT_SECONDS, or fewer if the job's length, its results' size or its stake demand that."""
    seconds = DEVNET_SEGMENT_SECONDS if chain_id in LOCAL_CHAINS else SEGMENT_SECONDS
    by_time = math.ceil(seconds / _step_seconds(spec, samples_per_s, spec.min_trainers))
    by_length = max(1, spec.steps // MIN_SEGMENTS)
    by_stake = deterrence.longest_segment(rate_per_sample * spec.global_batch, stake)
    return min(by_time, by_length, by_stake, max_segment_steps(spec))


def default_stall_seconds(chain_id: int, spec: TrainingSpec, samples_per_s: float) -> int:
    """Return how long validators should wait for a step before they restart the swarm.

    After a restart, an honest trainer may have to download a checkpoint over the slowest link and compute a step alone.
    """
    # The all-reduce sends up to two vectors, and a validator fetches a third.
    transfer = (checkpoint_bytes(spec) + 3 * vector_format(spec).width) / spec.min_link_speed
    step = _step_seconds(spec, samples_per_s, trainers=1) + spec.browser_wait + LATENCY_SECONDS
    minimum = MIN_DEVNET_STALL_SECONDS if chain_id in LOCAL_CHAINS else MIN_STALL_SECONDS
    return max(minimum, math.ceil(TIME_MARGIN * (transfer + step)))


def with_margin(seconds: int, limit: int) -> int:
    """Return the time to allow for an estimate. The margin, but not the estimate, is cut to fit `limit`."""
    return max(seconds, min(TIME_MARGIN * seconds, limit))


def check_ceilings(ceilings: Ceilings, spec: TrainingSpec, input_bytes: int = 0, working_bytes: int = 0) -> None:
    """Raise JobTooLargeError if auditing a job exceeds the ceilings.

    Args:
        ceilings: Those of the deployment.
        spec: The job.
        input_bytes: Size of its weights and dataset.
        working_bytes: The result of `profiler.working_bytes` for its program.
    """
    from hydra_node.compute.engine.profiler import state_bytes  # imports the kernels

    memory = state_bytes(spec) + working_bytes
    disk = validator_disk_bytes(spec, 2 * input_bytes)  # a campaign's dataset also links to rejected items
    ceilings.check("choose a smaller model, --lora, shorter samples or fewer steps", memory=memory, disk=disk)


def sample_rate(spec: TrainingSpec, budget: int) -> int:
    """Return the pay per sample that spends almost all of `budget`, in wei with three significant digits."""
    wei = max(0, budget) // (spec.steps * spec.global_batch)
    unit: int = 10 ** max(0, len(str(wei)) - 3)
    return wei - wei % unit


def _step_seconds(spec: TrainingSpec, samples_per_s: float, trainers: int) -> float:
    return spec.global_batch / (samples_per_s * trainers) + spec.parameters / PARAMETERS_PER_SECOND


def _record_bytes(spec: TrainingSpec, trainers: int) -> int:
    return spec.steps * trainers * _RECORD_BYTES_PER_TRAINER
