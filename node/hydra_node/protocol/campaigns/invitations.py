"""Read a campaign's invitations from the chain's events.

With an invitation, a sponsor reserves part of the budget for one contributor. An invitation is identified by its *key*.
That is the invited contributor's address or, for a link, the address of a private key that the link contains. The
contract enforces every rule; these functions only read what it has admitted.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from hydra_node.chain.bindings.events import InvitationRevoked, Invited
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.budget_queue import intake_of, queued_items


@dataclass(frozen=True, slots=True)
class CampaignInvitation:
    """An invitation with which a sponsor reserves part of a campaign's budget for one contributor.

    Attributes:
        key: The address that identifies the invitation, for example to revoke it.
        contributor: The only address that may use the invitation. It is empty while a link is unused.
        max_items: The maximum number of items in all submissions under the invitation. Their price is set aside, and is
            the most that the invitation earns, bonuses included.
        used_items: The number of items that have been submitted under the invitation.
        link: The secret to give to the contributor. It is known only to the call that creates a link.
    """

    key: str
    contributor: str
    max_items: int
    used_items: int = 0
    link: str = field(default="", repr=False)

    @property
    def room(self) -> int:
        """The number of further items that can be submitted under the invitation."""
        return self.max_items - self.used_items


def invitation_of(event: Invited) -> CampaignInvitation:
    """Return the invitation that an `Invited` event created, in its initial state without any used items."""
    contributor = "" if event.is_link else event.invitation
    return CampaignInvitation(event.invitation, contributor, event.max_items)


def invitations(history: EventStore, campaign: int, keys: Iterable[str] | None = None) -> dict[str, CampaignInvitation]:
    """Return a campaign's invitations that are not revoked, with their current use, by key.

    Args:
        history: The chain's events.
        campaign: The campaign's ID.
        keys: The invitations to look up, or None for all. A sponsor can make any number of invitations for the price of
            gas, so code that runs at every poll or request must name those that it needs.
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
    """Return the keys of those of a campaign's invitations under which `contributor` was the last to submit.

    A key is the address that identifies an invitation. The zero address, which stands for submitting without an
    invitation, is included if `contributor` was the last to do that.
    """
    return [key for key, commit in intake_of(history, campaign).latest.items() if commit.contributor == contributor]
