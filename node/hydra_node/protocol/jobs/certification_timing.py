"""How often validators certify a job's steps, and how far trainers may work ahead of that, in steps and in time.

To *certify* steps is to sign them on chain, after which the sponsor owes the trainers' pay for them. A *segment* is a
run of steps that is certified at once.

A sponsor can download a step from the validators before it is certified. If the sponsor could choose how many steps
stay uncertified, it could take much work without paying for it. That number is therefore not a term of the job, and
follows from the rules here.
"""

from collections.abc import Mapping
from typing import NamedTuple

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts.poller import PUBLIC_INTERVALS
from hydra_node.chain.finality import HOSTED_CHAIN, LOCAL_CHAINS
from hydra_node.compute.spec import TrainingSpec, vector_format
from hydra_node.protocol.jobs import deterrence
from hydra_node.protocol.settlements import SettlementDocument

MIN_SEGMENTS = 10
"""The fewest parts (segments) in which validators certify a job's steps, unless the job has fewer steps than that.

Trainers work at most two segments ahead of certification, so at most a fifth of a job is done but not yet owed pay.
"""
MAX_SEGMENT_STEPS = 1000
MAX_SEGMENT_BYTES = 256 << 20
"""The most bytes of summed gradients in one segment, which is a run of steps that validators certify at once.

Trainers and validators store the gradients of a few segments, so this limit bounds their use of disk space.
"""
MAX_LEAD_SECONDS = 1200
"""The most seconds of training that trainers do beyond the last step that validators have certified on chain.

A trainer that is this far ahead pauses until further steps are certified.
"""
PARALLEL_SEGMENTS = 64
"""How many files of certified training steps a validator downloads in parallel in order to vote on a job's pay."""


class CommitteeTiming(NamedTuple):
    """The intervals and timeouts that the validators of all training jobs on one kind of chain use, in seconds.

    Attributes:
        certify_seconds: The longest time between two certificates, while there are steps to certify.
        min_stall_seconds: The shortest time without a step after which the trainers are restarted.
        accuse_seconds: The time from a validator finding a false step until the others see its accusation on chain.
        link_speed: The bytes per second at which validators download an accusation's evidence.
        delay_seconds: The longest that strangers can hold up a download from an honest peer.
        application_seconds: The time that trainers get to find and check a job before its first trainers are drawn.
        seat_seconds: How long an absent trainer keeps its place in a job, and how long an applicant waits for a free
            place before it tries another job. It exceeds the delay of the random beacon, for which the draw must wait.
        polling_seconds: How much later than a validator a trainer may learn of a restart, where polls are far apart.
    """

    certify_seconds: float
    min_stall_seconds: float
    accuse_seconds: float
    link_speed: float
    delay_seconds: float = 0
    application_seconds: float = 0
    seat_seconds: float = 30
    polling_seconds: float = 0


PUBLIC_TIMING = CommitteeTiming(
    certify_seconds=600,
    min_stall_seconds=900,
    accuse_seconds=60,
    link_speed=2.5e6,
    delay_seconds=30,
    application_seconds=90,
    seat_seconds=420,
    polling_seconds=2 * PUBLIC_INTERVALS.working,  # a lagging node may answer the first poll
)
HOSTED_TIMING = CommitteeTiming(
    certify_seconds=30,
    min_stall_seconds=180,
    accuse_seconds=0,  # the host's validator is the whole committee, so nobody else has to see an accusation
    link_speed=2.5e6,
    application_seconds=5,
    seat_seconds=120,
)
DEVNET_TIMING = CommitteeTiming(certify_seconds=30, min_stall_seconds=60, accuse_seconds=2, link_speed=50e6)


def committee_timing(chain_id: int) -> CommitteeTiming:
    """Return the intervals and timeouts that validators of training jobs use on the chain with this ID.

    There is one set for public chains, one for hosted networks and one for local development chains. The last two have
    shorter times, because gas is free, blocks come at once, and no strangers take part. The times of a hosted network
    still allow for its members' home internet connections.
    """
    if chain_id == HOSTED_CHAIN:
        return HOSTED_TIMING
    return DEVNET_TIMING if chain_id in LOCAL_CHAINS else PUBLIC_TIMING


def is_best_effort(spec: TrainingSpec, clock: CommitteeTiming) -> bool:
    """Return whether a job's validator audits only as many steps as it has time for, and never makes trainers wait.

    That holds on a hosted network, for every audit rate other than 0 and 1. The rate's value then plays no part. A
    crowd would otherwise wait for the host's one machine, to protect credits that cost nothing.
    """
    return clock == HOSTED_TIMING and 0 < spec.audit_rate < 1


def describe_best_effort(spec: TrainingSpec, chain_id: int, result: SettlementDocument | None = None) -> str:
    """Return sentences that tell a user what share of a job's steps the validator of a hosted network has recomputed.

    Until the job's latest `result` reports that share, they say that it will be reported. The text is empty unless
    `is_best_effort` holds for the job.
    """
    if not is_best_effort(spec, committee_timing(chain_id)):
        return ""
    replays = "replays as many steps as it has time for, and reports their share when the job ends"
    if result and result.steps and result.replayed_steps is not None:
        replays = f"replayed {result.replayed_steps / result.steps:.1%} of the certified steps in full"
    return f"The host's validator {replays}. That does not exclude a false step, or ensure that cheating loses credits."


def application_seconds(spec: TrainingSpec, clock: CommitteeTiming, duration: int) -> float:
    """Return how many seconds validators wait for trainers to apply to a new job, before they give out places by lot.

    An honest trainer downloads and tests the model before it applies. Without the wait, trainers that skip this test
    would get all the places. The wait grows with the model's size, and is at most a tenth of the job's `duration`.
    A hosted network has no strangers to keep out, so its jobs begin with whoever is ready.
    """
    model_bytes = 0 if clock == HOSTED_TIMING else spec.frozen_bytes + 4 * spec.parameters
    needed = clock.application_seconds + model_bytes / clock.link_speed
    return min(needed, duration / 10) if clock.application_seconds else 0.0


def max_segment_steps(spec: TrainingSpec) -> int:
    """Return the most steps of a job that validators certify at once, however high the trainers' stake is."""
    by_length = spec.steps // MIN_SEGMENTS
    by_size = MAX_SEGMENT_BYTES // vector_format(spec).width
    return max(1, min(by_length, by_size, MAX_SEGMENT_STEPS))


def segment_steps(spec: TrainingSpec, terms: TrainingTerms) -> int:
    """Return how many steps of a job validators certify at once, unless a time limit comes first."""
    by_stake = deterrence.longest_segment(spec.global_batch * terms.rate_per_sample, terms.stake)
    return min(by_stake, max_segment_steps(spec))


def is_lead_too_long(committed_at: Mapping[int, float], head_step: int) -> bool:
    """Return whether a trainer has so much uncertified work, measured in time, that it should wait for a certificate.

    The current time plays no part, so that a trainer never abandons a step that it has begun.

    Args:
        committed_at: The time in seconds at which the trainers completed each step, by step number.
        head_step: The number of certified steps.
    """
    uncertified = [time for step, time in committed_at.items() if step >= head_step]
    return bool(uncertified) and max(uncertified) - min(uncertified) >= MAX_LEAD_SECONDS
