"""Track how much of a campaign's budget is already reserved, from the chain's events.

The budget is handed out in order of arrival. An invitation joins the queue when the sponsor makes it, and an uninvited
contributor (a *stranger*) joins when it commits to a submission. Entries join only at the end, so the items that the
budget covers on arrival are *guaranteed*: each that validators accept is paid, whatever others do later. A submission
leaves the queue if it is revoked before the campaign closes, or is not revealed in time.

Every upload and every poll of a phone asks how much room is left. A campaign has thousands of submissions, so the
answers come from `IntakeTotals`, which each new event updates, and not from a search of the campaign's history.
"""

from collections import Counter
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, field, fields
from itertools import takewhile

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed, Expired, InvitationRevoked, Invited, Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.unchecked_cases import UNCHECKED_PERCENT

_EXPIRIES_PER_TRANSACTION = 100


@dataclass(slots=True)
class IntakeTotals:
    """Running totals of the submissions to one campaign.

    A submission is first *committed*, which puts its hash on chain, and then *revealed*. The totals that are kept by
    invitation use the invitation's key, and the zero address for all uninvited contributors together.

    Attributes:
        submissions: The number of commitments. Like `items`, it never falls, and the campaign's terms bound it.
        items: The number of items in all commitments.
        live_items: The number of those items that have neither expired nor been withdrawn, at whatever time.
        unrevealed: The commitments that are not revealed, revoked or expired, by ID. Some may be overdue.
        latest: The last commitment, by invitation.
        standing_items: The number of items that have not expired or been revoked before the close, by invitation.
        fees: The wei that the commitments have burned as fees, by payer.
    """

    submissions: int = 0
    items: int = 0
    live_items: int = 0
    unrevealed: dict[int, Committed] = field(default_factory=dict)
    latest: dict[str, Committed] = field(default_factory=dict)
    standing_items: Counter[str] = field(default_factory=Counter)
    fees: Counter[str] = field(default_factory=Counter)


def intake_of(history: EventStore, campaign: int) -> IntakeTotals:
    """Return the running totals of a campaign's submissions, as of the last refresh of `history`.

    The result is shared with other callers, so do not change it.
    """
    return history.fold(_TOTALS, history, job_id=campaign)


def _add_intake(
    previous: IntakeTotals, new: Sequence[Committed | Revealed | Revoked | Expired], history: EventStore
) -> IntakeTotals:
    # A fold must not change its previous state, which other threads may be reading.
    totals = IntakeTotals(*(copy(getattr(previous, each.name)) for each in fields(previous)))
    for event in new:
        if isinstance(event, Committed):
            totals.submissions += 1
            totals.items += event.item_count
            totals.live_items += event.item_count
            totals.unrevealed[event.submission_id] = totals.latest[event.invitation] = event
            totals.standing_items[event.invitation] += event.item_count
            totals.fees[event.payer] += event.fee
            continue
        totals.unrevealed.pop(event.submission_id, None)
        if isinstance(event, Revealed):
            continue
        commit = history.latest(Committed, before=event, submission_id=event.submission_id)
        assert commit is not None, "the registry ends only submissions that exist"
        totals.live_items -= commit.item_count
        if isinstance(event, Expired) or not event.deferred:
            totals.standing_items[commit.invitation] -= commit.item_count
    return totals


_TOTALS = Fold((Committed, Revealed, Revoked, Expired), IntakeTotals(), _add_intake)


def reveal_deadline(history: EventStore, commit: Committed) -> int:
    """Return the chain time from which a committed submission can no longer be revealed, and so is lost.

    That is one voting window after the commitment. On a hosted network, it is no sooner than the campaign's close,
    because the clock runs on while a contributor cannot reach the host.
    """
    job = job_state(history, commit.job_id)
    one_window_later = commit.timestamp + job.window
    return max(one_window_later, job.work_end) if history.is_hosted else one_window_later


def is_queued(history: EventStore, commit: Committed) -> bool:
    """Return whether a committed submission still holds its share of the budget, and so can be scored.

    It does unless it was revoked before the campaign closed, or has missed the deadline for its reveal.
    """
    if history.find(Revoked, submission_id=commit.submission_id, deferred=False):
        return False
    is_revealed = bool(history.find(Revealed, submission_id=commit.submission_id))
    return is_revealed or history.now < reveal_deadline(history, commit)


def wanted_items(history: EventStore, campaign: int) -> int:
    """Return how many items a campaign's reward pays for after the validators' fee, at its price without bonuses."""
    job = job_state(history, campaign)
    return (job.reward - job.validator_fee) // campaign_terms(history, campaign).price


def free_items(history: EventStore, campaign: int) -> int:
    """Return how many items of a campaign's budget are not yet reserved by invitations or by others' submissions.

    Overdue submissions count as gone. The contract agrees with that once `expire_overdue` has run.
    """
    queued = queued_items(history, campaign, ZERO_ADDRESS) + invited_items(history, campaign).total()
    return max(0, wanted_items(history, campaign) - queued)


def free_unchecked_items(history: EventStore, campaign: int) -> int:
    """Return how many more *unchecked* items of uninvited contributors a campaign is sure to pay for.

    An item is unchecked if validators accept it without being able to judge it, for example because its label is a
    number. The unchecked items of all uninvited contributors together earn at most `UNCHECKED_PERCENT` of the budget.
    The result assumes the worst case, that all their earlier items are unchecked.
    """
    cap = wanted_items(history, campaign) * UNCHECKED_PERCENT // 100
    return max(0, cap - queued_items(history, campaign, ZERO_ADDRESS))


def queued_items(history: EventStore, campaign: int, invitation: str) -> int:
    """Return the number of items in a campaign's live submissions under the invitation with the key `invitation`.

    Revoked, expired and overdue submissions do not count. Pass the zero address for all uninvited contributors.
    """
    overdue = sum(each.item_count for each in _overdue(history, campaign) if each.invitation == invitation)
    return intake_of(history, campaign).standing_items[invitation] - overdue


def _overdue(history: EventStore, campaign: int) -> list[Committed]:
    """Return the commitments that can no longer be revealed, but that the registry has not expired yet."""
    now = history.now  # first, so that the totals include every reveal up to that time
    unrevealed = intake_of(history, campaign).unrevealed.values()
    # Deadlines follow the order of the commitments.
    return list(takewhile(lambda each: now >= reveal_deadline(history, each), unrevealed))


def invited_items(history: EventStore, campaign: int) -> Counter[str]:
    """Return how many items each of a campaign's invitations reserves, by the invitation's key.

    The result is shared with other callers, so do not change it.
    """
    return history.fold(_INVITED_ITEMS, job_id=campaign)


def _add_invited(previous: Counter[str], new: Sequence[Invited | InvitationRevoked]) -> Counter[str]:
    invited = previous.copy()
    for event in new:
        if isinstance(event, Invited):
            invited[event.invitation] = event.max_items  # a host extends an invitation by announcing it again
        else:
            del invited[event.invitation]
    return invited


_INVITED_ITEMS = Fold((Invited, InvitationRevoked), Counter[str](), _add_invited)


def expire_overdue(client: ChainClient, campaign: int) -> None:
    """Send transactions that release the budget held by submissions that were not revealed in time. Blocking.

    A contract cannot act by itself when a deadline passes, so whoever is about to reserve budget calls this first.
    """
    client.history.refresh()
    overdue = [each.submission_id for each in _overdue(client.history, campaign)]
    for start in range(0, len(overdue), _EXPIRIES_PER_TRANSACTION):
        client.submissions.expire(overdue[start : start + _EXPIRIES_PER_TRANSACTION])
