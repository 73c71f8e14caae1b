"""Contract state reconstructed from events, as a pure function. Amounts are in wei and times in chain seconds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

from hydra_node.chain.bindings.structs import CampaignTerms, Job, Result, TrainingTerms, Vote
from hydra_node.chain.enums import Review, Role, Stage, SubmissionState
from hydra_node.chain.events.logs import Event


@dataclass(slots=True)
class Stake:
    """An operator's stake. `allocated` is part of `active`; `thawing` can be withdrawn from `ready_at` on."""

    active: int = 0
    allocated: int = 0
    thawing: int = 0
    ready_at: int = 0


@dataclass(frozen=True, slots=True)
class Campaign:
    """A campaign's terms and deadlines, which are upper bounds until its committee has formed."""

    terms: CampaignTerms
    commit_end: int
    reveal_end: int


@dataclass(slots=True)
class Submission:
    """A data submission. `bond_returned` is None until the bond has been returned to `payer` or burned."""

    job_id: int
    contributor: str
    payer: str
    state: SubmissionState = SubmissionState.COMMITTED
    item_count: int = 0
    bond_returned: bool | None = None


@dataclass(slots=True)
class Round:
    """A job's latest round. `appeal_end` is zero unless a committee's result is pending."""

    number: int = 0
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
    committees: dict[int, tuple[str, ...]] = field(default_factory=dict)
    stakes: dict[tuple[Role, str], Stake] = field(default_factory=dict)
    rewards: dict[int, Result] = field(default_factory=dict)
    claimed: dict[tuple[int, str], int] = field(default_factory=dict)

    def stake(self, role: Role, operator: str) -> Stake:
        """Return an operator's stake, which is zero if it never staked."""
        return self.stakes.get((role, operator), Stake())


def project_events(events: Iterable[Event]) -> Projection:
    """Fold all events of a deployment, given in chain order, into a new projection."""
    result = Projection()
    for event in events:
        if handler := _HANDLERS.get(event.contract):
            handler(result, event)
    return result


def _job(state: Projection, event: Event) -> None:
    args, number = event.args, event.args.get("jobId", 0)
    match event.name:
        case "JobUpdated":
            state.jobs[number] = args["job"]
            if number in state.campaigns:
                state.campaigns[number] = _schedule(args["job"], state.campaigns[number].terms)
        case "TrainingOpened":
            state.trainings[number] = args["terms"]
        case "DrawRequested":
            state.committees[number] = ()
        case "Accepted":
            state.committees[number] += (args["validator"],)
        case "Claimed":
            state.claimed[number, args["account"]] = args["cumulative"]


def _schedule(job: Job, terms: CampaignTerms) -> Campaign:
    return Campaign(terms, job.work_end - terms.reveal_seconds, job.work_end)


def _campaign(state: Projection, event: Event) -> None:
    args, number = event.args, event.args.get("submissionId", 0)
    match event.name:
        case "CampaignOpened":
            state.campaigns[args["jobId"]] = _schedule(state.jobs[args["jobId"]], args["terms"])
        case "Committed":
            state.submissions[number] = Submission(args["jobId"], args["contributor"], args["payer"])
        case "Revealed":
            state.submissions[number].state = SubmissionState.REVEALED
            state.submissions[number].item_count = args["itemCount"]
        case "Revoked":
            state.submissions[number].state = SubmissionState.REVOKED
        case "BondSettled":
            state.submissions[number].bond_returned = args["returned"]


def _vote(state: Projection, event: Event) -> None:
    args, number = event.args, event.args.get("voteId", 0)
    if event.name == "VoteOpened":
        state.votes[number] = args["vote"]
        current = state.rounds.setdefault(args["jobId"], Round())
        current.number, current.stage, current.vote_id = args["round"], Stage.VOTING, number
    elif event.name == "VoteRescheduled":
        ends = {"report_end": args["reportEnd"], "commit_end": args["commitEnd"], "reveal_end": args["revealEnd"]}
        state.votes[number] = replace(state.votes[number], **ends)


def _round(state: Projection, event: Event) -> None:
    args, current = event.args, state.rounds.get(event.args["jobId"], Round())
    match event.name:
        case "ResultProposed":
            current.stage, current.appeal_end = Stage.APPEALABLE, args["appealEnd"]
        case "AppealDecided" if args["review"] < Review.REPLACED:
            current.stage = Stage.APPEALABLE
        case "AppealDecided" | "RoundSettled" | "RoundFailed":
            current.stage, current.appeal_end = Stage.IDLE, 0
    if event.name == "RoundSettled":
        state.rewards[args["jobId"]] = args["result"]


def _stake(state: Projection, event: Event) -> None:
    if event.name in _STAKE_SIGNS:
        stake = state.stakes.setdefault((event.args["role"], event.args["operator"]), Stake())
        active, allocated, thawing = (sign * event.args["amount"] for sign in _STAKE_SIGNS[event.name])
        stake.active += active
        stake.allocated += allocated
        stake.thawing += thawing
        stake.ready_at = event.args.get("readyAt", stake.ready_at)


_STAKE_SIGNS = {
    "Staked": (1, 0, 0),
    "Allocated": (0, 1, 0),
    "Released": (0, -1, 0),
    "Slashed": (-1, -1, 0),
    "WithdrawRequested": (-1, 0, 1),
    "Withdrawn": (0, 0, -1),
}
_HANDLERS: Mapping[str, Callable[[Projection, Event], None]] = {
    "JobEscrow": _job,
    "Committees": _job,
    "TrainingRegistry": _job,
    "SubmissionRegistry": _campaign,
    "Voting": _vote,
    "Settlements": _round,
    "StakeManager": _stake,
}
