"""Estimate the time, network traffic and disk space that a training job needs from its trainers and validators.

Sponsors use these estimates to show a plan and to choose deadlines, and validators use the same ones to decide whether
they can accept a job. `samples_per_s` always means the training throughput of one machine.
"""

import math
from typing import NamedTuple

from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.compute.spec import MILESTONES, EngineSpec, SgdSpec, TrainingSpec, vector_format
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
# This is an assumption: the share of homes that have an open port, by UPnP or by hand.
OPEN_PORT_SHARE = 1 / 3
RELAYED_SHARE = UNPUNCHED_SHARE * (1 - OPEN_PORT_SHARE) ** 2  # of the pairs of homes: one open port is enough
LAN_LATENCY_SECONDS = 0.1  # of the same rounds on a LAN, with their signatures and writes to disk
LAN_SPEED = 100e6  # bytes per second
PARAMETERS_PER_SECOND = 6e6  # the rate at which one process exchanges, hashes, stores and updates parameters
TIME_MARGIN = 4  # trainers and validators may be this much slower than the sponsor
REPLAY_SHARE = 1 / 2  # of a window, for the replay of one accusation

_MILESTONE_BYTES = 10**9
_BACKLOG_BYTES = 1 << 30
_MIN_BACKLOG_STEPS, _MAX_BACKLOG_STEPS = 4, 64
_ACCUSATIONS = 4  # how many accusations a validator is expected to hold, or to judge in one round
_RECORD_BYTES_PER_TRAINER = 1024  # its part of a step's record, and its vote
_LARGE_SWARM = 64
_BRIEF_AUDIT_SECONDS = 3600


class ResourceEstimate(NamedTuple):
    """The estimated duration of a training job, and the traffic and disk space of each of its trainers.

    It assumes that the job's minimum number of trainers take part, on equal machines.

    Attributes:
        lan_seconds: The duration on a local network, without the final vote on the pay.
        slow_link_seconds: The duration at the spec's `min_link_speed`, with one relay for the trainers that need it.
        download_bytes: The size of the initial weights and the data.
        upload_bytes: The bytes sent in the all-reduce, and to validators.
        disk_bytes: The peak disk use.
    """

    lan_seconds: int
    slow_link_seconds: int
    download_bytes: int
    upload_bytes: int
    disk_bytes: int

    def no_faster_than(self, seconds: int) -> ResourceEstimate:
        """Return a copy of the estimate in which both durations are raised to at least `seconds`."""
        return self._replace(
            lan_seconds=max(self.lan_seconds, seconds), slow_link_seconds=max(self.slow_link_seconds, seconds)
        )


def estimate(
    spec: TrainingSpec,
    terms: TrainingTerms | None,
    samples_per_s: float,
    input_bytes: int,
    validators: int,
    *,
    mean_cost: float = 1.0,
) -> ResourceEstimate:
    """Estimate a training job's duration, and the traffic and disk space of each of its trainers.

    Args:
        spec: The job's spec, whose `min_trainers` equal machines are assumed to take part.
        terms: The job's pay and stake, which decide how much validators audit. With None, that time is left out.
        samples_per_s: The throughput of one trainer.
        input_bytes: The size of the job's weights and data.
        validators: The number of validators that audit the job.
        mean_cost: The part of a sample's time that remains on average, given the trainers' caches.
    """
    trainers = spec.min_trainers
    # Reduce-scatter and all-gather each send (n - 1) / n of the vector. Each validator fetches it from one trainer.
    vectors_per_step = (2 * (trainers - 1) + validators) / trainers
    upload = spec.steps * vectors_per_step * vector_format(spec).width
    traffic = input_bytes + upload
    compute = spec.steps * step_seconds(spec, samples_per_s / mean_cost, trainers)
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
    """Return a copy of a job's spec whose `min_trainers` is the maximum number of trainers, to estimate a full job."""
    return spec.replace(min_trainers=spec.seats)


def relay_seconds(spec: EngineSpec, trainers: int, relayed_share: float = RELAYED_SHARE) -> float:
    """Estimate the seconds that one shared relay needs to forward its part of one step's all-reduce.

    Args:
        spec: The job's spec.
        trainers: The number of trainers.
        relayed_share: The share of the pairs of trainers that cannot connect directly.
    """
    swarm_bytes = 2 * (trainers - 1) * vector_format(spec).width
    # A sponsor who promises faster links has faster relays too, or needs none.
    return relayed_share * swarm_bytes / (RELAY_SPEED * max(1, spec.min_link_speed / HOME_LINK_SPEED))


def checkpoint_bytes(spec: TrainingSpec) -> int:
    """Return the size of a job's full training state: trainable parameters and optimizer vectors, in float32."""
    optimizer_vectors = 1 if isinstance(spec.optimizer, SgdSpec) else 2
    return 4 * spec.parameters * (1 + optimizer_vectors)


def trainer_disk_bytes(spec: TrainingSpec, input_bytes: int) -> int:
    """Return a trainer's peak disk use in a job whose weights and data take `input_bytes`.

    A trainer keeps a certified checkpoint, a newer one, and the summed gradients since the first: those of up to two
    certified segments and two uncertified ones. The frozen weights are also copied to the file from which they are
    mapped. Old steps are deleted, so the result is bounded however long the job is.
    """
    results = 4 * max_segment_steps(spec)
    return input_bytes + spec.frozen_bytes + 2 * checkpoint_bytes(spec) + results * vector_format(spec).width


def validator_disk_bytes(spec: TrainingSpec, input_bytes: int) -> int:
    """Return a validator's peak disk use in a training job whose weights and data take `input_bytes`."""
    states = 5 + _ACCUSATIONS + backlog_steps(spec)  # accusations and drawn steps hold the state before them
    states += kept_milestones(spec)
    uncertified_steps = 2 * max_segment_steps(spec)
    steps_between_checkpoints = max(16, 2 * max_segment_steps(spec))
    results = 2 * steps_between_checkpoints + uncertified_steps
    records = _record_bytes(spec, _LARGE_SWARM)
    inputs = input_bytes + spec.frozen_bytes  # with the file from which the weights are mapped
    return inputs + states * checkpoint_bytes(spec) + results * vector_format(spec).width + records


def kept_milestones(spec: TrainingSpec) -> int:
    """Return how many of a running job's latest milestones a validator keeps, for the sponsor to download and score."""
    return max(1, min(_MILESTONE_BYTES // checkpoint_bytes(spec), MILESTONES)) if spec.validation_split else 0


def backlog_steps(spec: TrainingSpec) -> int:
    """Return how many of a job's steps may wait at one time for a validator to audit them by recomputing them.

    The validator keeps a checkpoint on disk for each waiting step, so the number is lower for a larger model.
    """
    return max(_MIN_BACKLOG_STEPS, min(_BACKLOG_BYTES // checkpoint_bytes(spec), _MAX_BACKLOG_STEPS))


def audit_seconds(spec: TrainingSpec, terms: TrainingTerms, samples_per_s: float, tickets_share: float) -> float:
    """Estimate the seconds that one validator computes to audit a whole job that `min_trainers` equal machines train.

    The validator applies every step, and recomputes some whole steps and some single gradients. More trainers make each
    gradient smaller, and with it the probability that it is recomputed. `tickets_share` is the validator's share of the
    votes in the job's committee.
    """
    replayed_steps = deterrence.expected_replayed_steps(spec, tickets_share)
    if 0 < spec.audit_rate < 1:
        replayed_steps += spec.steps * deterrence.replay_probability(terms, spec.global_batch / spec.min_trainers)
    return replayed_steps * spec.global_batch / samples_per_s + spec.steps * spec.parameters / PARAMETERS_PER_SECOND


def outlasts_job(seconds: float, duration: int) -> bool:
    """Return whether a validator declines a job of this `duration`, because its audits would take so many `seconds`.

    Trainers wait for the audits, so the job would end unfinished. Less than an hour of audits is never a reason, since
    a sponsor may cut a job short on purpose.
    """
    return seconds > max(duration, _BRIEF_AUDIT_SECONDS)


def audit_overhead(spec: TrainingSpec, terms: TrainingTerms, samples_per_s: float, validators: int) -> float:
    """Estimate the computation of all `validators` of a job, as a fraction of that of all of its trainers."""
    auditing = validators * audit_seconds(spec, terms, samples_per_s, 1 / validators)
    training = spec.min_trainers * spec.steps * step_seconds(spec, samples_per_s, spec.min_trainers)
    return auditing / training


def audit_window(spec: TrainingSpec, samples_per_s: float, input_bytes: int = 0) -> int:
    """Estimate the seconds that a validator needs for the longest phase of a vote on a training job's pay.

    The estimate is for the slowest case: a validator that has not followed the job, as in an appeal. It must download
    `input_bytes` of model and data, the signed records of the steps and a checkpoint. It then recomputes only the steps
    that somebody has accused of being false.
    """
    download = input_bytes + _record_bytes(spec, spec.min_trainers) + checkpoint_bytes(spec)
    replays = _ACCUSATIONS * step_seconds(spec, samples_per_s, trainers=1)
    # By declaring fast links, a sponsor could otherwise leave a jury too little time.
    link_speed = min(spec.min_link_speed, PUBLIC_TIMING.link_speed)
    return math.ceil(download / link_speed + replays)


def catch_up_seconds(spec: TrainingSpec, terms: TrainingTerms, samples_per_s: float, clock: CommitteeTiming) -> int:
    """Estimate the seconds that a validator needs to check and certify the last steps after the trainers have stopped.

    Trainers are paid only for steps that are certified before the job's deadline. A sponsor could get the last steps
    for free by making them too slow to check, so validators decline a job in which this estimate exceeds
    `closing_seconds`. The result is twice the time for the checks, to allow for delayed transactions.
    """
    lead = min(LEAD_SEGMENTS * segment_steps(spec, terms), spec.steps)
    following = lead * (vector_format(spec).width / clock.link_speed + spec.parameters / PARAMETERS_PER_SECOND)
    # At worst, this member holds all tickets, and one trainer has computed everything.
    replayed_share = spec.audit_rate + deterrence.replay_probability(terms, spec.global_batch)
    replaying = (1 + lead * replayed_share) * spec.global_batch / samples_per_s
    return math.ceil(2 * (following + replaying + clock.accuse_seconds))


def certification_seconds(spec: TrainingSpec, terms: TrainingTerms, clock: CommitteeTiming) -> int:
    """Estimate the seconds that certifying all of a job's steps on chain takes, a lower bound on its duration."""
    return math.ceil(spec.steps / segment_steps(spec, terms) * clock.accuse_seconds)


def shortest_window(spec: TrainingSpec, samples_per_s: float, input_bytes: int, clock: CommitteeTiming) -> int:
    """Return the shortest voting window, in seconds, that a validator with this throughput accepts for a training job.

    The voting window is the time for each phase of the validators' vote on the pay. It must suffice for a validator
    that votes only in an appeal, and so must first download the job's model and data (`input_bytes`) and its steps.
    """
    # A committee may certify every step by itself, and the download of every segment may be held up.
    delays = math.ceil(spec.steps / PARALLEL_SEGMENTS) * clock.delay_seconds
    return audit_window(spec, samples_per_s) + math.ceil(input_bytes / clock.link_speed + delays)


def replay_window(worst_step_seconds: float) -> int:
    """Return the shortest voting window, in seconds, in which a validator can recompute a job's costliest step."""
    return math.ceil(worst_step_seconds / REPLAY_SHARE)


def with_margin(seconds: int, limit: int) -> int:
    """Return the time to allow for work that is estimated at `seconds`: four times as much, but at most `limit`.

    The result is never less than `seconds`, even if that exceeds `limit`.
    """
    return max(seconds, min(TIME_MARGIN * seconds, limit))


def check_ceilings(ceilings: Ceilings, spec: TrainingSpec, input_bytes: int = 0, working_bytes: int = 0) -> None:
    """Raise JobTooLargeError if auditing a job needs more memory or disk than the network requires validators to have.

    Args:
        ceilings: The network's limits on a job's size.
        spec: The job's spec.
        input_bytes: The size of the job's weights and dataset.
        working_bytes: The memory that the job's forward and backward pass needs, besides the training state.
    """
    from hydra_node.compute.engine.profiler import state_bytes  # imports the kernels

    memory = state_bytes(spec) + working_bytes
    disk = validator_disk_bytes(spec, input_bytes)
    ceilings.check("choose a smaller model, --lora, shorter samples or fewer steps", memory=memory, disk=disk)


def step_seconds(spec: TrainingSpec, samples_per_s: float, trainers: int) -> float:
    """Estimate the seconds of computation in one training step, if `trainers` equal machines share its batch."""
    return spec.global_batch / (samples_per_s * trainers) + spec.parameters / PARAMETERS_PER_SECOND


def _record_bytes(spec: TrainingSpec, trainers: int) -> int:
    return spec.steps * trainers * _RECORD_BYTES_PER_TRAINER
