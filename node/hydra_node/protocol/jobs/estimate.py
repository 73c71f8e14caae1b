"""Estimates of a job's time, traffic and disk use, and the defaults that follow from them."""

import math
from typing import NamedTuple

from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.compute.spec import EngineSpec, SgdSpec, TrainingSpec, vector_format
from hydra_node.p2p.node.peer import RELAY_SPEED
from hydra_node.protocol.jobs import deterrence
from hydra_node.protocol.jobs.certification_timing import (
    PARALLEL_SEGMENTS,
    PUBLIC_TIMING,
    CommitteeTiming,
    max_segment_steps,
    segment_steps,
)
from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS

LATENCY_SECONDS = 1.0  # of one step's message rounds between homes
UNPUNCHED_SHARE = 0.3  # of the pairs that need hole punching in the IPFS network (Trautwein et al., arXiv 2510.27500)
OPEN_PORT_SHARE = 1 / 3  # of the homes, by UPnP or by hand; an assumption, see decision 0209
RELAYED_SHARE = UNPUNCHED_SHARE * (1 - OPEN_PORT_SHARE) ** 2  # of the pairs of homes: one open port is enough
LAN_LATENCY_SECONDS = 0.1  # of the same rounds on a LAN, with their signatures and writes to disk
LAN_SPEED = 100e6  # bytes per second
PARAMETERS_PER_SECOND = 6e6  # the rate at which one process exchanges, hashes, stores and updates parameters
TIME_MARGIN = 4  # trainers and validators may be this much slower than the sponsor
REPLAY_SHARE = 1 / 2  # of a window, for the replay of one accusation

_BACKLOG_BYTES = 1 << 30
_MIN_BACKLOG_STEPS, _MAX_BACKLOG_STEPS = 4, 64
_ACCUSATIONS = 4  # how many accusations a validator is expected to hold, or to judge in one round
_RECORD_BYTES_PER_TRAINER = 1024  # its part of a step's record, and its vote
_LARGE_SWARM = 64


class ResourceEstimate(NamedTuple):
    """The needs of each trainer if `min_trainers` equal machines take part.

    Attributes:
        lan_seconds: Duration at LAN_SPEED, without settlement.
        slow_link_seconds: Duration at the spec's `min_link_speed`, with one relay for trainers that need it.
        download_bytes: Initial weights and data.
        upload_bytes: The all-reduce, and the results that validators fetch.
        disk_bytes: Peak disk use.
    """

    lan_seconds: int
    slow_link_seconds: int
    download_bytes: int
    upload_bytes: int
    disk_bytes: int

    def no_faster_than(self, seconds: int) -> "ResourceEstimate":
        """Return the estimate for a job that takes at least this long on any link."""
        return self._replace(
            lan_seconds=max(self.lan_seconds, seconds), slow_link_seconds=max(self.slow_link_seconds, seconds)
        )


def estimate(
    spec: TrainingSpec, terms: TrainingTerms | None, samples_per_s: float, input_bytes: int, validators: int
) -> ResourceEstimate:
    """Estimate a job's needs from one trainer's throughput and the size of the job's weights and data.

    Without `terms`, the time that audits take is unknown and left out.
    """
    trainers = spec.min_trainers
    # Reduce-scatter and all-gather each send (n - 1) / n of the vector. Each validator fetches it from one trainer.
    vectors_per_step = (2 * (trainers - 1) + validators) / trainers
    upload = spec.steps * vectors_per_step * vector_format(spec).width
    traffic = input_bytes + upload
    compute = spec.steps * step_seconds(spec, samples_per_s, trainers)
    if terms:  # trainers wait for validators that fall behind
        compute = max(compute, audit_seconds(spec, terms, samples_per_s, 1 / max(1, validators)))
    transfers = max(upload / spec.min_link_speed, spec.steps * relay_seconds(spec, trainers))
    transfers += input_bytes / spec.min_link_speed
    return ResourceEstimate(
        lan_seconds=math.ceil(compute + traffic / LAN_SPEED + spec.steps * LAN_LATENCY_SECONDS),
        slow_link_seconds=math.ceil(compute + transfers + spec.steps * LATENCY_SECONDS),
        download_bytes=input_bytes,
        upload_bytes=math.ceil(upload),
        disk_bytes=trainer_disk_bytes(spec, input_bytes),
    )


def fully_seated(spec: TrainingSpec) -> TrainingSpec:
    """Return the spec to pass to an estimate, for the case that all seats are taken."""
    return spec.replace(min_trainers=spec.seats)


def relay_seconds(spec: EngineSpec, trainers: int, relayed_share: float = RELAYED_SHARE) -> float:
    """Return how long a single relay, which all `trainers` share, takes to carry this part of one all-reduce."""
    swarm_bytes = 2 * (trainers - 1) * vector_format(spec).width
    # A sponsor who promises faster links has faster relays too, or needs none.
    return relayed_share * swarm_bytes / (RELAY_SPEED * max(1, spec.min_link_speed / HOME_LINK_SPEED))


def checkpoint_bytes(spec: TrainingSpec) -> int:
    """Return the size of the full state: the trainable parameters and the optimizer's vectors, in float32."""
    optimizer_vectors = 1 if isinstance(spec.optimizer, SgdSpec) else 2
    return 4 * spec.parameters * (1 + optimizer_vectors)


def trainer_disk_bytes(spec: TrainingSpec, input_bytes: int) -> int:
    """Return a trainer's peak disk use, which does not depend on the number of steps.

    It keeps a certified checkpoint, a newer one, and the results since the first: up to two certified segments and two
    uncertified ones. The frozen weights are also copied to the file from which they are mapped.
    """
    results = 4 * max_segment_steps(spec)
    return input_bytes + spec.frozen_bytes + 2 * checkpoint_bytes(spec) + results * vector_format(spec).width


def validator_disk_bytes(spec: TrainingSpec, input_bytes: int) -> int:
    """Return a validator's peak disk use. Only the records grow with the number of steps."""
    states = 5 + _ACCUSATIONS + backlog_steps(spec)  # accusations and drawn steps hold the state before them
    uncertified_steps = 2 * max_segment_steps(spec)
    steps_between_checkpoints = max(16, 2 * max_segment_steps(spec))
    results = 2 * steps_between_checkpoints + uncertified_steps
    records = _record_bytes(spec, _LARGE_SWARM)
    inputs = input_bytes + spec.frozen_bytes  # with the file from which the weights are mapped
    return inputs + states * checkpoint_bytes(spec) + results * vector_format(spec).width + records


def backlog_steps(spec: TrainingSpec) -> int:
    """Return how many drawn steps a validator keeps for replay, at most."""
    return max(_MIN_BACKLOG_STEPS, min(_BACKLOG_BYTES // checkpoint_bytes(spec), _MAX_BACKLOG_STEPS))


def audit_seconds(spec: TrainingSpec, terms: TrainingTerms, samples_per_s: float, tickets_share: float) -> float:
    """Return how long a member with this share of the tickets computes, if `min_trainers` equal machines train.

    It applies every step, and replays some whole steps and some contributions. More trainers make the contributions
    smaller, and with them the probability of a replay.
    """
    replayed_steps = deterrence.expected_replayed_steps(spec, tickets_share)
    if 0 < spec.audit_rate < 1:
        replayed_steps += spec.steps * deterrence.replay_probability(terms, spec.global_batch / spec.min_trainers)
    return replayed_steps * spec.global_batch / samples_per_s + spec.steps * spec.parameters / PARAMETERS_PER_SECOND


def audit_overhead(spec: TrainingSpec, terms: TrainingTerms, samples_per_s: float, validators: int) -> float:
    """Return what a committee of equal members computes, as a share of what `min_trainers` trainers do."""
    auditing = validators * audit_seconds(spec, terms, samples_per_s, 1 / validators)
    training = spec.min_trainers * spec.steps * step_seconds(spec, samples_per_s, spec.min_trainers)
    return auditing / training


def audit_window(spec: TrainingSpec, samples_per_s: float, input_bytes: int = 0) -> int:
    """Return the seconds that a validator with this throughput needs for the longest phase of a vote.

    Steps are checked while the job runs. A voter that has seen none of them, such as a juror, fetches the inputs, the
    records and a checkpoint, and replays only the steps that are accused.
    """
    download = input_bytes + _record_bytes(spec, spec.min_trainers) + checkpoint_bytes(spec)
    replays = _ACCUSATIONS * step_seconds(spec, samples_per_s, trainers=1)
    # By declaring fast links, a sponsor could otherwise leave a jury too little time.
    link_speed = min(spec.min_link_speed, PUBLIC_TIMING.link_speed)
    return math.ceil(download / link_speed + replays)


def catch_up_seconds(spec: TrainingSpec, terms: TrainingTerms, samples_per_s: float, clock: CommitteeTiming) -> int:
    """Return the `closing_seconds` that a validator with this throughput needs.

    When trainers stop, they may be two segments ahead. A sponsor could have those for nothing if it made them too
    costly to check before the work ends. Checking may take half of the time; the rest is for delayed certificates.
    """
    lead = min(LEAD_SEGMENTS * segment_steps(spec, terms), spec.steps)
    following = lead * (vector_format(spec).width / clock.link_speed + spec.parameters / PARAMETERS_PER_SECOND)
    # At worst, this member holds all tickets, and one trainer has computed everything.
    replayed_share = spec.audit_rate + deterrence.replay_probability(terms, spec.global_batch)
    replaying = (1 + lead * replayed_share) * spec.global_batch / samples_per_s
    return math.ceil(2 * (following + replaying + clock.accuse_seconds))


def certification_seconds(spec: TrainingSpec, terms: TrainingTerms, clock: CommitteeTiming) -> int:
    """Return about how long a job's certificates take, one after another. No job is faster than that."""
    return math.ceil(spec.steps / segment_steps(spec, terms) * clock.accuse_seconds)


def shortest_window(spec: TrainingSpec, samples_per_s: float, input_bytes: int, clock: CommitteeTiming) -> int:
    """Return the shortest window that a validator with this throughput accepts. A juror starts without the inputs."""
    # A committee may certify every step by itself, and the download of every segment may be held up.
    delays = math.ceil(spec.steps / PARALLEL_SEGMENTS) * clock.delay_seconds
    return audit_window(spec, samples_per_s) + math.ceil(input_bytes / clock.link_speed + delays)


def replay_window(worst_step_seconds: float) -> int:
    """Return the shortest window, in seconds, in which a validator can judge an accusation of the costliest step."""
    return math.ceil(worst_step_seconds / REPLAY_SHARE)


def with_margin(seconds: int, limit: int) -> int:
    """Return the time to allow for an estimate. The margin, but not the estimate, is cut to fit `limit`."""
    return max(seconds, min(TIME_MARGIN * seconds, limit))


def check_ceilings(ceilings: Ceilings, spec: TrainingSpec, input_bytes: int = 0, working_bytes: int = 0) -> None:
    """Raise JobTooLargeError if auditing a job exceeds the ceilings.

    Args:
        ceilings: The deployment's limits on a job's size.
        spec: The job's spec.
        input_bytes: The size of the job's weights and dataset.
        working_bytes: The result of `profiler.working_bytes` for its program.
    """
    from hydra_node.compute.engine.profiler import state_bytes  # imports the kernels

    memory = state_bytes(spec) + working_bytes
    disk = validator_disk_bytes(spec, input_bytes)
    ceilings.check("choose a smaller model, --lora, shorter samples or fewer steps", memory=memory, disk=disk)


def step_seconds(spec: TrainingSpec, samples_per_s: float, trainers: int) -> float:
    """Return how long equal trainers compute for one step."""
    return spec.global_batch / (samples_per_s * trainers) + spec.parameters / PARAMETERS_PER_SECOND


def _record_bytes(spec: TrainingSpec, trainers: int) -> int:
    return spec.steps * trainers * _RECORD_BYTES_PER_TRAINER
