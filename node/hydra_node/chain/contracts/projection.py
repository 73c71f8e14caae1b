"""Contract state reconstructed from events, as a pure function. Amounts are in wei and times in chain seconds."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.structs import CampaignTerms, Job, Result, TrainingTerms
from hydra_node.chain.enums import Review, Stage, SubmissionState
from hydra_node.chain.events.base import Event
from hydra_node.chain.events.store import EventStore


@dataclass(frozen=True, slots=True)
class CampaignSummary:
    """A campaign's terms and deadlines, which are upper bounds until its committee has formed."""

    terms: CampaignTerms
    commit_end: int
    reveal_end: int


@dataclass(slots=True)
class SubmissionSummary:
    """A data submission. Until it is revealed, `item_count` is what its commitment allows."""

    job_id: int
    contributor: str
    state: SubmissionState = SubmissionState.COMMITTED
    item_count: int = 0


@dataclass(slots=True)
class RoundSummary:
    """A job's latest round. `appeal_end` is zero unless a committee's result is pending."""

    stage: Stage = Stage.IDLE
    vote_id: int = 0
    appeal_end: int = 0


@dataclass(frozen=True, slots=True)
class Projection:
    """Contract state by job ID, or by submission or vote ID. `rewards` holds each job's latest final result."""

    jobs: dict[int, Job] = field(default_factory=dict)
    campaigns: dict[int, CampaignSummary] = field(default_factory=dict)
    trainings: dict[int, TrainingTerms] = field(default_factory=dict)
    submissions: dict[int, SubmissionSummary] = field(default_factory=dict)
    rounds: dict[int, RoundSummary] = field(default_factory=dict)
    vote_ends: dict[int, int] = field(default_factory=dict)
    rewards: dict[int, Result] = field(default_factory=dict)
    claimed: dict[tuple[int, str], int] = field(default_factory=dict)


def project_events(history: Iterable[Event]) -> Projection:
    """Fold all events of a deployment, given in chain order, into a new projection."""
    result = Projection()
    for event in history:
        for apply in (_job, _campaign, _round):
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


def _schedule(job: Job, terms: CampaignTerms) -> CampaignSummary:
    return CampaignSummary(terms, job.work_end - terms.reveal_seconds, job.work_end)


def _campaign(state: Projection, event: Event) -> None:
    match event:
        case events.CampaignOpened():
            state.campaigns[event.job_id] = _schedule(state.jobs[event.job_id], event.terms)
        case events.Committed():
            state.submissions[event.submission_id] = SubmissionSummary(
                event.job_id, event.contributor, item_count=event.item_count
            )
        case events.Revealed():
            state.submissions[event.submission_id].state = SubmissionState.REVEALED
            state.submissions[event.submission_id].item_count = event.item_count
        case events.Revoked():
            state.submissions[event.submission_id].state = SubmissionState.REVOKED


def _round(state: Projection, event: Event) -> None:
    match event:
        case events.VoteOpened():
            state.vote_ends[event.vote_id] = event.vote.reveal_end
            current = state.rounds.setdefault(event.job_id, RoundSummary())
            current.stage = Stage.VOTING
            current.vote_id = event.vote_id
        case events.VoteRescheduled():
            state.vote_ends[event.vote_id] = event.reveal_end
        case events.ResultProposed():
            current = state.rounds.get(event.job_id, RoundSummary())
            current.stage = Stage.APPEALABLE
            current.appeal_end = event.appeal_end
        case events.AppealDecided() if event.review < Review.REPLACED:
            state.rounds.get(event.job_id, RoundSummary()).stage = Stage.APPEALABLE
        case events.AppealDecided() | events.RoundSettled() | events.RoundFailed():
            current = state.rounds.get(event.job_id, RoundSummary())
            current.stage = Stage.IDLE
            current.appeal_end = 0
    if isinstance(event, events.RoundSettled):
        state.rewards[event.job_id] = event.result


def validator_weights(history: EventStore, time: float = math.inf) -> dict[str, int]:
    """Return the matured stake of every validator that had any at a chain time, by default the latest."""
    changes = history.find(events.WeightChanged)
    latest = {event.operator: event.weight for event in changes if event.timestamp <= time}
    return {validator: weight for validator, weight in latest.items() if weight}
