"""The queue for a campaign's budget, as the chain's events show it.

An invitation takes a place when it is made, and a stranger when it commits. Places join only at the end, so the items
that the budget covers on arrival are *guaranteed*: each that validators accept is paid, whatever others do later.
A commitment leaves the queue if it is revoked before the campaign closes, or not revealed in time.
"""

from collections.abc import Sequence
from itertools import takewhile

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed, InvitationRevoked, Invited, Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.abstention import UNCHECKED_PERCENT
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.intake import intake_of

_EXPIRIES_PER_TRANSACTION = 100


def reveal_deadline(history: EventStore, commit: Committed) -> int:
    """Return the chain time from which a commitment can no longer be revealed.

    That is one window after the commitment. On a hosted network, it is no sooner than the campaign's close, because the
    clock runs on while a contributor cannot reach the host.
    """
    job = job_state(history, commit.job_id)
    one_window_later = commit.timestamp + job.window
    return max(one_window_later, job.work_end) if history.is_hosted else one_window_later


def has_place(history: EventStore, commit: Committed) -> bool:
    """Return whether a commitment will be scored, provided that it is revealed in the time that it has left."""
    if history.find(Revoked, submission_id=commit.submission_id, deferred=False):
        return False
    is_revealed = bool(history.find(Revealed, submission_id=commit.submission_id))
    return is_revealed or history.now < reveal_deadline(history, commit)


def wanted_items(history: EventStore, campaign: int) -> int:
    """Return how many ordinary items a campaign's budget pays for."""
    job = job_state(history, campaign)
    return (job.reward - job.validator_fee) // campaign_terms(history, campaign).price


def free_items(history: EventStore, campaign: int) -> int:
    """Return how many items the next place can be guaranteed. The registry agrees after `expire_overdue`."""
    queued = placed_items(history, campaign, ZERO_ADDRESS) + history.fold(_INVITED_ITEMS, history, job_id=campaign)
    return max(0, wanted_items(history, campaign) - queued)


def free_unchecked_items(history: EventStore, campaign: int) -> int:
    """Return how many unchecked items fit under the cap for strangers, even if all earlier ones are unchecked too."""
    cap = wanted_items(history, campaign) * UNCHECKED_PERCENT // 100
    return max(0, cap - placed_items(history, campaign, ZERO_ADDRESS))


def placed_items(history: EventStore, campaign: int, invitation: str) -> int:
    """Return the items of the commitments that have a place under an invitation's key. Strangers' key is zero."""
    overdue = sum(each.item_count for each in _overdue(history, campaign) if each.invitation == invitation)
    return intake_of(history, campaign).standing_items[invitation] - overdue


def _overdue(history: EventStore, campaign: int) -> list[Committed]:
    """Return the commitments that can no longer be revealed, but that the registry has not expired yet."""
    now = history.now  # first, so that the totals include every reveal up to that time
    unrevealed = intake_of(history, campaign).unrevealed.values()
    # Deadlines follow the order of the commitments.
    return list(takewhile(lambda each: now >= reveal_deadline(history, each), unrevealed))


def _add_invited(total: int, new: Sequence[Invited | InvitationRevoked], history: EventStore) -> int:
    for event in new:
        if isinstance(event, Invited):
            total += event.max_items
        else:
            invited = history.latest(Invited, before=event, job_id=event.job_id, invitation=event.invitation)
            assert invited is not None, "the registry revokes only invitations that exist"
            total -= invited.max_items
    return total


_INVITED_ITEMS = Fold((Invited, InvitationRevoked), 0, _add_invited)


def expire_overdue(client: ChainClient, campaign: int) -> None:
    """Free the places of the commitments that were not revealed in time. Blocking.

    A contract cannot act when a time has come, so whoever is about to take a place calls this first.
    """
    client.history.refresh()
    overdue = [each.submission_id for each in _overdue(client.history, campaign)]
    for start in range(0, len(overdue), _EXPIRIES_PER_TRANSACTION):
        client.submissions.expire(overdue[start : start + _EXPIRIES_PER_TRANSACTION])
