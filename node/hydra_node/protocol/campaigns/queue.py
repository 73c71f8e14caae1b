"""The queue for a campaign's budget, as the chain's events show it.

An invitation takes a place when it is made, and a stranger when it commits. Places join only at the end, so the items
that the budget covers on arrival are *guaranteed*: each that validators accept is paid, whatever others do later.
A commitment leaves the queue if it is revoked before the campaign closes, or not revealed in time.
"""

from collections.abc import Sequence

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed, Expired, InvitationRevoked, Invited, Revealed, Revoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.abstention import UNCHECKED_PERCENT
from hydra_node.protocol.campaigns.documents import campaign_terms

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
    queued = _strangers_items(history, campaign) + history.fold(_INVITED_ITEMS, history, job_id=campaign)
    return max(0, wanted_items(history, campaign) - queued)


def free_unchecked_items(history: EventStore, campaign: int) -> int:
    """Return how many unchecked items fit under the cap for strangers, even if all earlier ones are unchecked too."""
    cap = wanted_items(history, campaign) * UNCHECKED_PERCENT // 100
    return max(0, cap - _strangers_items(history, campaign))


def _strangers_items(history: EventStore, campaign: int) -> int:
    commits = history.find(Committed, job_id=campaign, invitation=ZERO_ADDRESS)
    return sum(commit.item_count for commit in commits if has_place(history, commit))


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
    history = client.history
    history.refresh()
    gone = {event.submission_id for event in history.find(Expired, job_id=campaign)}
    gone |= {event.submission_id for event in history.find(Revoked, job_id=campaign)}
    commits = history.find(Committed, job_id=campaign)
    overdue = sorted({each.submission_id for each in commits if not has_place(history, each)} - gone)
    for start in range(0, len(overdue), _EXPIRIES_PER_TRANSACTION):
        client.submissions.expire(overdue[start : start + _EXPIRIES_PER_TRANSACTION])
