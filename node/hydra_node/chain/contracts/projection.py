"""Derive the state of the contracts from their events, so that reading it takes no request.

Amounts are in wei, and times are in seconds on the chain's clock.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import ContractEvent, JobEvent
from hydra_node.chain.bindings.structs import CampaignTerms, Job, Result, TrainingTerms
from hydra_node.chain.enums import Review, Role, Stage, SubmissionState
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore


@dataclass(frozen=True, slots=True)
class SubmissionSummary:
    """A submission of data as the chain's events show it: its campaign, contributor, state and number of items."""

    job_id: int
    contributor: str
    state: SubmissionState = SubmissionState.COMMITTED
    item_count: int = 0


@dataclass(frozen=True, slots=True)
class RoundSummary:
    """The state of the validators' latest vote on a job's pay.

    Attributes:
        stage: Whether validators are voting, the result can be appealed, or neither.
        vote_id: The ID of the latest vote.
        appeal_end: The chain time until which the proposed result can be appealed, or 0 if none is pending.
    """

    stage: Stage = Stage.IDLE
    vote_id: int = 0
    appeal_end: int = 0


@dataclass(frozen=True, slots=True)
class Projection:
    """A snapshot of the contracts' state, derived from their events.

    Attributes:
        jobs: The state of each campaign and training job, by job ID.
        campaigns: The terms of each campaign, by job ID.
        trainings: The terms of each training job, by job ID.
        submissions: Each submission of data, by submission ID.
        rounds: The state of each job's latest vote, by job ID.
        vote_ends: The deadline of each vote, by vote ID.
        rewards: Each job's latest final result, by job ID.
        claimed: The wei that have been claimed, by job ID and account.
    """

    jobs: dict[int, Job] = field(default_factory=dict)
    campaigns: dict[int, CampaignTerms] = field(default_factory=dict)
    trainings: dict[int, TrainingTerms] = field(default_factory=dict)
    submissions: dict[int, SubmissionSummary] = field(default_factory=dict)
    rounds: dict[int, RoundSummary] = field(default_factory=dict)
    vote_ends: dict[int, int] = field(default_factory=dict)
    rewards: dict[int, Result] = field(default_factory=dict)
    claimed: dict[tuple[int, str], int] = field(default_factory=dict)


def projection_of(history: EventStore) -> Projection:
    """Return a snapshot of all jobs, submissions and results, as of the last refresh of `history`. Do not change it."""
    return history.fold(_PROJECTION)


def projection_of_job(history: EventStore, job_id: int) -> Projection:
    """Return a snapshot of the contracts' state for one job. Unlike `projection_of`, it reads no other job's events."""
    state = history.fold(_JOB_PROJECTION, job_id=job_id)
    vote_id = state.rounds.get(job_id, RoundSummary()).vote_id
    rescheduled = history.latest(events.VoteRescheduled, vote_id=vote_id)  # which does not name its job
    return replace(state, vote_ends=state.vote_ends | {vote_id: rescheduled.reveal_end}) if rescheduled else state


def _project(previous: Projection, new: Sequence[ContractEvent]) -> Projection:
    state = Projection(*(getattr(previous, each.name).copy() for each in fields(Projection)))
    for event in new:
        _apply(state, event)
    return state


_PROJECTION = Fold(
    (
        events.JobUpdated,
        events.TrainingOpened,
        events.Claimed,
        events.CampaignOpened,
        events.Committed,
        events.Revealed,
        events.Revoked,
        events.Expired,
        events.VoteOpened,
        events.VoteRescheduled,
        events.ResultProposed,
        events.AppealDecided,
        events.RoundSettled,
        events.RoundFailed,
    ),
    Projection(),
    _project,
)
_JOB_PROJECTION = replace(_PROJECTION, kinds=tuple(each for each in _PROJECTION.kinds if issubclass(each, JobEvent)))


def _apply(state: Projection, event: ContractEvent) -> None:
    match event:
        case events.JobUpdated():
            state.jobs[event.job_id] = event.job
        case events.TrainingOpened():
            state.trainings[event.job_id] = event.terms
        case events.CampaignOpened():
            state.campaigns[event.job_id] = event.terms
        case events.Claimed():
            state.claimed[event.job_id, event.account] = event.cumulative
        case events.Committed(submission_id=number):
            state.submissions[number] = SubmissionSummary(event.job_id, event.contributor, item_count=event.item_count)
        case events.Revealed(submission_id=number):
            state.submissions[number] = replace(state.submissions[number], state=SubmissionState.REVEALED)
        case events.Expired(submission_id=number):
            state.submissions[number] = replace(state.submissions[number], state=SubmissionState.EXPIRED)
        case events.Revoked(submission_id=number):
            state.submissions[number] = replace(state.submissions[number], state=SubmissionState.REVOKED)
        case _:
            _apply_to_round(state, event)


def _apply_to_round(state: Projection, event: ContractEvent) -> None:
    rounds = state.rounds
    match event:
        case events.VoteOpened(job_id=number):
            state.vote_ends[event.vote_id] = event.vote.reveal_end
            rounds[number] = replace(rounds.get(number, RoundSummary()), stage=Stage.VOTING, vote_id=event.vote_id)
        case events.VoteRescheduled():
            state.vote_ends[event.vote_id] = event.reveal_end
        case events.ResultProposed(job_id=number) if number in rounds:
            rounds[number] = replace(rounds[number], stage=Stage.APPEALABLE, appeal_end=event.appeal_end)
        case events.AppealDecided(job_id=number) if number in rounds and event.review < Review.REPLACED:
            rounds[number] = replace(rounds[number], stage=Stage.APPEALABLE)
        case events.AppealDecided() | events.RoundSettled() | events.RoundFailed() if event.job_id in rounds:
            rounds[event.job_id] = replace(rounds[event.job_id], stage=Stage.IDLE, appeal_end=0)
    if isinstance(event, events.RoundSettled):
        state.rewards[event.job_id] = event.result


def running_jobs(history: EventStore) -> Mapping[int, events.JobOpened]:
    """Return the `JobOpened` event of each campaign and training job that has not ended, by job ID, oldest first."""
    return {opened.job_id: opened for opened in history.unpaired(events.JobOpened, events.JobEnded)}


def last_weight_changes(history: EventStore) -> Mapping[str, events.WeightChanged]:
    """Return the latest event that changed each validator's voting weight, by wallet, including former validators."""
    return history.fold(_WEIGHT_CHANGES)


def _track_weights(
    previous: dict[str, events.WeightChanged], new: Sequence[events.WeightChanged]
) -> dict[str, events.WeightChanged]:
    return previous | {event.operator: event for event in new}


_WEIGHT_CHANGES: Fold[dict[str, events.WeightChanged]] = Fold((events.WeightChanged,), {}, _track_weights)


def validator_weights(history: EventStore) -> dict[str, int]:
    """Return each validator's voting weight, which is its matured stake in wei, by wallet. Zeros are left out."""
    return {validator: last.weight for validator, last in last_weight_changes(history).items() if last.weight}


def staked_wallets(history: EventStore, role: Role, minimum: int) -> frozenset[str]:
    """Return the wallets whose active stake in a role is at least `minimum` wei, which must be positive."""
    _, wallets = history.fold(_STAKES, minimum, role=role)
    return wallets


_Stakes = tuple[Counter[str], frozenset[str]]  # every wallet's stake, and the wallets that have the minimum


def _track_stakes(
    previous: _Stakes, new: Sequence[events.Staked | events.WithdrawRequested | events.Slashed], minimum: int
) -> _Stakes:
    amounts, wallets = previous
    amounts = amounts.copy()
    for event in new:
        amounts[event.operator] += event.amount if isinstance(event, events.Staked) else -event.amount
    candidates = wallets | {event.operator for event in new}
    return amounts, frozenset(wallet for wallet in candidates if amounts[wallet] >= minimum)


_STAKES: Fold[_Stakes] = Fold(
    (events.Staked, events.WithdrawRequested, events.Slashed), (Counter(), frozenset()), _track_stakes
)
