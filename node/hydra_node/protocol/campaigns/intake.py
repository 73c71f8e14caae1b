"""Running totals of a campaign's commitments.

Every upload and every poll of a phone asks how much room is left. A campaign has thousands of commitments, so the
answers come from these totals, which each new event updates, and not from a search of the campaign's history.
"""

from collections import Counter
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, field, fields

from hydra_node.chain.bindings.events import Committed, Expired, Revealed, Revoked
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore


@dataclass(slots=True)
class IntakeTotals:
    """What a campaign has taken in. An invitation is named by its key, and all strangers by the zero address.

    Attributes:
        submissions: The number of commitments. Like `items`, it never falls, and the campaign's terms bound it.
        items: The items of all commitments.
        unrevealed: The commitments that are not revealed, revoked or expired, by ID. Some may be overdue.
        latest: The last commitment, by invitation.
        standing_items: The items that have not expired or been revoked before the close, by invitation.
        paid_items: The items of all commitments, by payer and invitation.
        fees: The wei that the commitments have burned, by payer.
    """

    submissions: int = 0
    items: int = 0
    unrevealed: dict[int, Committed] = field(default_factory=dict)
    latest: dict[str, Committed] = field(default_factory=dict)
    standing_items: Counter[str] = field(default_factory=Counter)
    paid_items: Counter[tuple[str, str]] = field(default_factory=Counter)
    fees: Counter[str] = field(default_factory=Counter)


def intake_of(history: EventStore, campaign: int) -> IntakeTotals:
    """Return a campaign's totals as of the history's last refresh. Other callers share them, so do not change them."""
    return history.fold(_TOTALS, history, job_id=campaign)


def _add(
    previous: IntakeTotals, new: Sequence[Committed | Revealed | Revoked | Expired], history: EventStore
) -> IntakeTotals:
    totals = IntakeTotals(*(copy(getattr(previous, each.name)) for each in fields(previous)))
    for event in new:
        if isinstance(event, Committed):
            totals.submissions += 1
            totals.items += event.item_count
            totals.unrevealed[event.submission_id] = totals.latest[event.invitation] = event
            totals.standing_items[event.invitation] += event.item_count
            totals.paid_items[event.payer, event.invitation] += event.item_count
            totals.fees[event.payer] += event.fee
            continue
        totals.unrevealed.pop(event.submission_id, None)
        if isinstance(event, Expired) or (isinstance(event, Revoked) and not event.deferred):
            commit = history.latest(Committed, before=event, submission_id=event.submission_id)
            assert commit is not None, "the registry ends only submissions that exist"
            totals.standing_items[commit.invitation] -= commit.item_count
    return totals


_TOTALS = Fold((Committed, Revealed, Revoked, Expired), IntakeTotals(), _add)
