"""Contract state reconstructed from events: jobs, campaigns, rounds, stakes and claims.

The projection is a pure function. It uses the structs that the contracts' views return, so the two can be compared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

from hydra_node.chain.bindings.structs import Campaign, Job, Round, Submission, TrainingTerms
from hydra_node.chain.enums import Role, RoundState, State, SubmissionState
from hydra_node.chain.events.logs import Event

NEVER = 2**40 - 1
"""The activation time of a disputed root."""
_NO_ROOT = bytes(32)


@dataclass(frozen=True, slots=True)
class Stake:
    """An operator's stake in wei. `ready_at` and `locked_until` are chain time in seconds."""

    active: int = 0
    thawing: int = 0
    ready_at: int = 0
    locked_until: int = 0


@dataclass(frozen=True, slots=True)
class Rewards:
    """A job's latest rewards root and total in wei. Claims use the previous root until `active_at`."""

    root: bytes = _NO_ROOT
    total: int = 0
    active_at: int = 0
    previous_root: bytes = _NO_ROOT
    previous_total: int = 0


@dataclass(frozen=True, slots=True)
class Projection:
    """Contract state by ID. A round stays in COMMIT until tallied, since no event marks its commit deadline."""

    jobs: dict[int, Job] = field(default_factory=dict)
    campaigns: dict[int, Campaign] = field(default_factory=dict)
    trainings: dict[int, TrainingTerms] = field(default_factory=dict)
    submissions: dict[int, Submission] = field(default_factory=dict)
    rounds: dict[int, Round] = field(default_factory=dict)
    committees: dict[int, tuple[str, ...]] = field(default_factory=dict)
    stakes: dict[tuple[Role, str], Stake] = field(default_factory=dict)
    rewards: dict[int, Rewards] = field(default_factory=dict)
    claimed: dict[tuple[int, str], int] = field(default_factory=dict)

    def stake(self, role: Role, operator: str) -> Stake:
        """Return an operator's stake, which is zero if it never staked."""
        return self.stakes.get((role, operator), Stake())


Handler = Callable[[Projection, Event], None]


def project_events(events: Iterable[Event]) -> Projection:
    """Fold all events of a deployment, given in chain order, into a projection."""
    result = Projection()
    for event in events:
        handler = _HANDLERS.get((event.contract, event.name))
        if handler is not None:
            handler(result, event)
    return result


def _job_opened(projection: Projection, event: Event) -> None:
    args = event.args
    projection.jobs[args["jobId"]] = Job(
        sponsor=args["sponsor"],
        kind=args["kind"],
        state=State.OPEN,
        exit_time=args["exitTime"],
        spec_hash=args["specHash"],
        deposited=args["amount"],
        reserved=0,
        paid=0,
        refunded=0,
    )


def _adjust_balances(
    *, deposited: int = 0, reserved: int = 0, paid: int = 0, refunded: int = 0
) -> Callable[[Projection, Event], None]:
    """Return a handler that adds the event's amount, times each given factor, to the job's balances."""

    def handle(projection: Projection, event: Event) -> None:
        number, amount = event.args["jobId"], event.args["amount"]
        job = projection.jobs[number]
        projection.jobs[number] = replace(
            job,
            deposited=job.deposited + deposited * amount,
            reserved=job.reserved + reserved * amount,
            paid=job.paid + paid * amount,
            refunded=job.refunded + refunded * amount,
        )

    return handle


def _job_state(projection: Projection, event: Event) -> None:
    number = event.args["jobId"]
    projection.jobs[number] = replace(projection.jobs[number], state=event.args["state"])


def _campaign_opened(projection: Projection, event: Event) -> None:
    args = event.args
    projection.campaigns[args["jobId"]] = Campaign(args["terms"], args["commitEnd"], args["revealEnd"])


def _training_opened(projection: Projection, event: Event) -> None:
    projection.trainings[event.args["jobId"]] = event.args["terms"]


def _submitted(projection: Projection, event: Event) -> None:
    args = event.args
    projection.submissions[args["submissionId"]] = Submission(
        job_id=args["jobId"],
        contributor=args["contributor"],
        state=SubmissionState.COMMITTED,
        items_root=_NO_ROOT,
        item_count=0,
        commit_block=event.block,
    )


def _submission_revealed(projection: Projection, event: Event) -> None:
    number = event.args["submissionId"]
    projection.submissions[number] = replace(
        projection.submissions[number],
        state=SubmissionState.REVEALED,
        items_root=event.args["itemsRoot"],
        item_count=event.args["itemCount"],
    )


def _submission_ended(state: SubmissionState) -> Handler:
    def handle(projection: Projection, event: Event) -> None:
        number = event.args["submissionId"]
        # A revocation after the commit window forfeits the bond too; it stays a revocation.
        if projection.submissions[number].state is not SubmissionState.REVOKED:
            projection.submissions[number] = replace(projection.submissions[number], state=state)

    return handle


def _round_opened(projection: Projection, event: Event) -> None:
    args = event.args
    projection.rounds[args["roundId"]] = Round(
        job_id=args["jobId"],
        state=RoundState.COMMIT,
        commit_end=args["commitEnd"],
        reveal_end=args["revealEnd"],
        reserved=args["reserved"],
        root=_NO_ROOT,
        total=0,
    )
    projection.committees[args["roundId"]] = tuple(args["committee"])


def _commits_closed(projection: Projection, event: Event) -> None:
    args = event.args
    number = args["roundId"]
    projection.rounds[number] = replace(
        projection.rounds[number], commit_end=args["commitEnd"], reveal_end=args["revealEnd"]
    )


def _tallied(projection: Projection, event: Event) -> None:
    args = event.args
    number = args["roundId"]
    projection.rounds[number] = replace(
        projection.rounds[number], state=RoundState.TALLIED, root=args["root"], total=args["total"]
    )


def _round_failed(projection: Projection, event: Event) -> None:
    number = event.args["roundId"]
    projection.rounds[number] = replace(projection.rounds[number], state=RoundState.FAILED)


def _stake(change: Callable[[Stake, Event], Stake]) -> Handler:
    def handle(projection: Projection, event: Event) -> None:
        key = event.args["role"], event.args["operator"]
        projection.stakes[key] = change(projection.stakes.get(key, Stake()), event)

    return handle


def _staked(stake: Stake, event: Event) -> Stake:
    return replace(stake, active=stake.active + event.args["amount"])


def _unstaking(stake: Stake, event: Event) -> Stake:
    amount = event.args["amount"]
    return replace(stake, active=stake.active - amount, thawing=stake.thawing + amount, ready_at=event.args["readyAt"])


def _withdrawn(stake: Stake, event: Event) -> Stake:
    return replace(stake, thawing=stake.thawing - event.args["amount"])


def _slashed(stake: Stake, event: Event) -> Stake:
    active = min(stake.active, event.args["amount"])
    return replace(stake, active=stake.active - active, thawing=stake.thawing - (event.args["amount"] - active))


def _locked(stake: Stake, event: Event) -> Stake:
    return replace(stake, locked_until=event.args["until"])


def _root(change: Callable[[Rewards, Event], Rewards]) -> Handler:
    def handle(projection: Projection, event: Event) -> None:
        number = event.args["jobId"]
        projection.rewards[number] = change(projection.rewards.get(number, Rewards()), event)

    return handle


def _root_published(rewards: Rewards, event: Event) -> Rewards:
    args = event.args
    if event.timestamp >= rewards.active_at:
        rewards = replace(rewards, previous_root=rewards.root, previous_total=rewards.total)
    return replace(rewards, root=args["root"], total=args["total"], active_at=args["activeAt"])


def _root_suspended(rewards: Rewards, _event: Event) -> Rewards:
    return replace(rewards, active_at=NEVER)


def _root_resumed(rewards: Rewards, event: Event) -> Rewards:
    return replace(rewards, active_at=event.timestamp)


def _root_revoked(rewards: Rewards, _event: Event) -> Rewards:
    return replace(rewards, root=rewards.previous_root, total=rewards.previous_total, active_at=0)


def _claimed(projection: Projection, event: Event) -> None:
    projection.claimed[event.args["jobId"], event.args["account"]] = event.args["cumulative"]


_HANDLERS: Mapping[tuple[str, str], Handler] = {
    ("JobEscrow", "JobOpened"): _job_opened,
    ("JobEscrow", "ToppedUp"): _adjust_balances(deposited=1),
    ("JobEscrow", "Reserved"): _adjust_balances(reserved=1),
    ("JobEscrow", "Released"): _adjust_balances(reserved=-1),
    ("JobEscrow", "Paid"): _adjust_balances(reserved=-1, paid=1),
    ("JobEscrow", "Refunded"): _adjust_balances(refunded=1),
    ("JobEscrow", "StateChanged"): _job_state,
    ("SubmissionRegistry", "CampaignOpened"): _campaign_opened,
    ("SubmissionRegistry", "Committed"): _submitted,
    ("SubmissionRegistry", "Revealed"): _submission_revealed,
    ("SubmissionRegistry", "Forfeited"): _submission_ended(SubmissionState.EXPIRED),
    ("SubmissionRegistry", "Revoked"): _submission_ended(SubmissionState.REVOKED),
    ("TrainingRegistry", "TrainingOpened"): _training_opened,
    ("QualityRounds", "RoundOpened"): _round_opened,
    ("QualityRounds", "CommitsClosed"): _commits_closed,
    ("QualityRounds", "Tallied"): _tallied,
    ("QualityRounds", "Redrawing"): _round_failed,
    ("QualityRounds", "Failed"): _round_failed,
    ("QualityRounds", "Overturned"): _round_failed,
    ("StakeManager", "Staked"): _stake(_staked),
    ("StakeManager", "WithdrawRequested"): _stake(_unstaking),
    ("StakeManager", "Withdrawn"): _stake(_withdrawn),
    ("StakeManager", "Slashed"): _stake(_slashed),
    ("StakeManager", "Locked"): _stake(_locked),
    ("RewardsDistributor", "RootPublished"): _root(_root_published),
    ("RewardsDistributor", "RootSuspended"): _root(_root_suspended),
    ("RewardsDistributor", "RootResumed"): _root(_root_resumed),
    ("RewardsDistributor", "RootRevoked"): _root(_root_revoked),
    ("RewardsDistributor", "Claimed"): _claimed,
}
