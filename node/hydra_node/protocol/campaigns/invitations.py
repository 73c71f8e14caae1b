"""A campaign's invitations and the standing of its submissions, as pure functions of the chain's events.

An invitation is known by its key. That is the invited contributor's address or, for a link, the address of a private
key that the link contains. The registry enforces every rule; these functions only read what it has admitted.
"""

from dataclasses import dataclass, field, replace

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed, InvitationRevoked, Invited
from hydra_node.chain.events.base import Event
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.scores import Standing


@dataclass(frozen=True, slots=True)
class CampaignInvitation:
    """A sponsor's word for one contributor.

    Attributes:
        key: Identifies it, for example to revoke it.
        contributor: The only address that may use it; empty while a link is unused.
        max_items: The most items of all submissions under it.
        paid_first: False if a stranger had committed before it was made, and so could not know of it.
        used_items: The items that were committed under it.
        link: The secret to give to the contributor. It is known only when a link is made.
    """

    key: str
    contributor: str
    max_items: int
    paid_first: bool
    used_items: int = 0
    link: str = field(default="", repr=False)

    @property
    def room(self) -> int:
        """The items that it still admits."""
        return self.max_items - self.used_items


def invitation_of(event: Invited) -> CampaignInvitation:
    """Return an invitation as it was made."""
    contributor = "" if event.is_link else event.invitation
    return CampaignInvitation(event.invitation, contributor, event.max_items, paid_first=not event.late)


def invitations(history: EventStore, campaign: int) -> dict[str, CampaignInvitation]:
    """Return the invitations that are not revoked, by key."""
    events: list[Event] = [
        *history.find(Invited, job_id=campaign),
        *history.find(InvitationRevoked, job_id=campaign),
        *history.find(Committed, job_id=campaign),
    ]
    found: dict[str, CampaignInvitation] = {}
    for event in sorted(events, key=Event.position):
        match event:
            case Invited():
                found[event.invitation] = invitation_of(event)
            case InvitationRevoked():
                found.pop(event.invitation, None)
            case Committed(invitation=key) if key in found:
                used = found[key].used_items + event.item_count
                found[key] = replace(found[key], contributor=event.contributor, used_items=used)
    return found


def promised_items(history: EventStore, campaign: int) -> int:
    """Return the most items that are paid before those of strangers. It cannot grow once a stranger has committed."""
    return sum(each.max_items for each in invitations(history, campaign).values() if each.paid_first)


def committed_items(history: EventStore, campaign: int) -> int:
    """Return how much of a campaign's room for items is taken."""
    return sum(each.item_count for each in history.find(Committed, job_id=campaign))


def standings(history: EventStore, campaign: int) -> dict[int, Standing]:
    """Return the standing of each submission by its ID. It is fixed at the commitment."""
    commits = history.find(Committed, job_id=campaign)
    by_key = {ZERO_ADDRESS: Standing.STRANGER}
    # The latest event counts: a key can be invited again after a revocation, but not after it has been used.
    for invited in history.find(Invited, job_id=campaign):
        by_key[invited.invitation] = Standing.INVITED_LATE if invited.late else Standing.INVITED
    return {each.submission_id: by_key[each.invitation] for each in commits}
