"""Contract state reconstructed from events, as a pure function. Amounts are in wei and times in chain seconds."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import CampaignTerms, Job, Result, TrainingTerms, Vote
from hydra_node.chain.enums import Review, Role, Stage, SubmissionState
from hydra_node.chain.events.base import Event
from hydra_node.chain.events.store import EventStore


@dataclass(slots=True)
class Stake:
    """An operator's stake. `thawing` is being withdrawn, and is no longer part of `active`."""

    active: int = 0
    thawing: int = 0


@dataclass(frozen=True, slots=True)
class Campaign:
    """A campaign's terms and deadlines, which are upper bounds until its committee has formed."""

    terms: CampaignTerms
    commit_end: int
    reveal_end: int


@dataclass(slots=True)
class Submission:
    """A data submission. `item_count` is zero until it is revealed."""

    job_id: int
    contributor: str
    state: SubmissionState = SubmissionState.COMMITTED
    item_count: int = 0


@dataclass(slots=True)
class Round:
    """A job's latest round. `appeal_end` is zero unless a committee's result is pending."""

    stage: Stage = Stage.IDLE
    vote_id: int = 0
    appeal_end: int = 0


@dataclass(frozen=True, slots=True)
class Projection:
    """Contract state by job ID, or by submission or vote ID. `rewards` holds each job's latest final result."""

    jobs: dict[int, Job] = field(default_factory=dict)
    campaigns: dict[int, Campaign] = field(default_factory=dict)
    trainings: dict[int, TrainingTerms] = field(default_factory=dict)
    submissions: dict[int, Submission] = field(default_factory=dict)
    rounds: dict[int, Round] = field(default_factory=dict)
    votes: dict[int, Vote] = field(default_factory=dict)
    stakes: dict[tuple[Role, str], Stake] = field(default_factory=dict)
    rewards: dict[int, Result] = field(default_factory=dict)
    claimed: dict[tuple[int, str], int] = field(default_factory=dict)

    def stake(self, role: Role, operator: str) -> Stake:
        """Return an operator's stake, which is zero if it never staked."""
        return self.stakes.get((role, operator), Stake())


def project_events(history: Iterable[Event]) -> Projection:
    """Fold all events of a deployment, given in chain order, into a new projection."""
    result = Projection()
    for event in history:
        for apply in (_job, _campaign, _round, _stake):
            apply(result, event)
    return result


def _job(state: Projection, event: Event) -> None:
    match event:
        case events.JobUpdated(job_id=number):
            state.jobs[number] = event.job
            if number in state.campaigns:
                state.campaigns[number] = _schedule(event.job, state.campaigns[number].terms)
        case events.TrainingOpened():
            state.trainings[event.job_id] = event.terms
        case events.Claimed():
            state.claimed[event.job_id, event.account] = event.cumulative


def _schedule(job: Job, terms: CampaignTerms) -> Campaign:
    return Campaign(terms, job.work_end - terms.reveal_seconds, job.work_end)


def _campaign(state: Projection, event: Event) -> None:
    match event:
        case events.CampaignOpened():
            state.campaigns[event.job_id] = _schedule(state.jobs[event.job_id], event.terms)
        case events.Committed():
            state.submissions[event.submission_id] = Submission(event.job_id, event.contributor)
        case events.Revealed():
            state.submissions[event.submission_id].state = SubmissionState.REVEALED
            state.submissions[event.submission_id].item_count = event.item_count
        case events.Revoked():
            state.submissions[event.submission_id].state = SubmissionState.REVOKED


def _round(state: Projection, event: Event) -> None:
    match event:
        case events.VoteOpened():
            state.votes[event.vote_id] = event.vote
            current = state.rounds.setdefault(event.job_id, Round())
            current.stage = Stage.VOTING
            current.vote_id = event.vote_id
        case events.VoteRescheduled():
            vote = state.votes[event.vote_id]
            state.votes[event.vote_id] = replace(
                vote, report_end=event.report_end, commit_end=event.commit_end, reveal_end=event.reveal_end
            )
        case events.ResultProposed():
            current = state.rounds.get(event.job_id, Round())
            current.stage = Stage.APPEALABLE
            current.appeal_end = event.appeal_end
        case events.AppealDecided() if event.review < Review.REPLACED:
            state.rounds.get(event.job_id, Round()).stage = Stage.APPEALABLE
        case events.AppealDecided() | events.RoundSettled() | events.RoundFailed():
            current = state.rounds.get(event.job_id, Round())
            current.stage = Stage.IDLE
            current.appeal_end = 0
    if isinstance(event, events.RoundSettled):
        state.rewards[event.job_id] = event.result


def _stake(state: Projection, event: Event) -> None:
    if not isinstance(event, events.Staked | events.Slashed | events.WithdrawRequested | events.Withdrawn):
        return
    stake = state.stakes.setdefault((event.role, event.operator), Stake())
    match event:
        case events.Staked():
            stake.active += event.amount
        case events.Slashed():
            stake.active -= event.amount
        case events.WithdrawRequested():
            stake.active -= event.amount
            stake.thawing += event.amount
        case events.Withdrawn():
            stake.thawing -= event.amount


def validator_weights(history: EventStore, time: float = math.inf) -> dict[str, int]:
    """Return the matured stake of every validator that had any at a chain time, by default the latest."""
    changes = history.find(events.WeightChanged)
    latest = {event.operator: event.weight for event in changes if event.timestamp <= time}
    return {validator: weight for validator, weight in latest.items() if weight}
