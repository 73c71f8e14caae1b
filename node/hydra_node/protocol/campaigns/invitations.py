"""A campaign's invitations, as pure functions of the chain's events.

An invitation is known by its key. That is the invited contributor's address or, for a link, the address of a private
key that the link contains. The registry enforces every rule; these functions only read what it has admitted.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from hydra_node.chain.bindings.events import InvitationRevoked, Invited
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.budget_queue import intake_of, queued_items


@dataclass(frozen=True, slots=True)
class CampaignInvitation:
    """An invitation with which a sponsor vouches for one contributor.

    Attributes:
        key: Identifies the invitation, for example to revoke it.
        contributor: The only address that may use the invitation; empty while a link is unused.
        max_items: The most items in all submissions under the invitation. Their price is set aside for it, and
            is the most that it earns, bonuses included.
        used_items: The number of items committed under the invitation.
        link: The secret to give to the contributor. It is known only when a link is made.
    """

    key: str
    contributor: str
    max_items: int
    used_items: int = 0
    link: str = field(default="", repr=False)

    @property
    def room(self) -> int:
        """The number of items that the invitation still admits."""
        return self.max_items - self.used_items


def invitation_of(event: Invited) -> CampaignInvitation:
    """Return an invitation as it was made."""
    contributor = "" if event.is_link else event.invitation
    return CampaignInvitation(event.invitation, contributor, event.max_items)


def invitations(history: EventStore, campaign: int, keys: Iterable[str] | None = None) -> dict[str, CampaignInvitation]:
    """Return the invitations that are not revoked, by key.

    A sponsor can make any number of them for gas alone, so a poll or a request must name the `keys` that it needs.
    """
    if keys is None:
        keys = (event.invitation for event in history.find(Invited, job_id=campaign))
    found = {}
    for key in dict.fromkeys(keys):
        invited = history.latest(Invited, job_id=campaign, invitation=key)
        revoked = history.latest(InvitationRevoked, job_id=campaign, invitation=key)
        if invited is None or (revoked and revoked.position() > invited.position()):
            continue
        found[key] = invitation_of(invited)
        commit = intake_of(history, campaign).latest.get(key)
        # A key can be revoked and invited again, but only while none of its commitments has a place.
        if commit and commit.position() > invited.position():
            used = queued_items(history, campaign, key)
            found[key] = replace(found[key], contributor=commit.contributor, used_items=used)
    return found


def keys_used_by(history: EventStore, campaign: int, contributor: str) -> list[str]:
    """Return the keys of the invitations under which a contributor has made the latest commitment."""
    return [key for key, commit in intake_of(history, campaign).latest.items() if commit.contributor == contributor]
