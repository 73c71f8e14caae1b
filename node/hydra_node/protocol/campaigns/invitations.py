"""A campaign's invitations and the standing of its submissions, as pure functions of the chain's events.

An invitation is known by its key. That is the invited contributor's address or, for a link, the address of a private
key that the link contains. The registry enforces every rule; these functions only read what it has admitted.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from hydra_node.chain.bindings.events import Committed, InvitationRevoked, Invited
from hydra_node.chain.events.index import Fold
from hydra_node.chain.events.store import EventStore
from hydra_node.protocol.campaigns.scores import Standing


@dataclass(frozen=True, slots=True)
class CampaignInvitation:
    """An invitation with which a sponsor vouches for one contributor.

    Attributes:
        key: Identifies the invitation, for example to revoke it.
        contributor: The only address that may use the invitation; empty while a link is unused.
        max_items: The most items in all submissions under the invitation.
        paid_first: False if a stranger had committed before it was made, and so could not know of it.
        used_items: The number of items committed under the invitation.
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
        """The number of items that the invitation still admits."""
        return self.max_items - self.used_items


def invitation_of(event: Invited) -> CampaignInvitation:
    """Return an invitation as it was made."""
    contributor = "" if event.is_link else event.invitation
    return CampaignInvitation(event.invitation, contributor, event.max_items, paid_first=not event.late)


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
        # A used invitation cannot be revoked, so all of these belong to the latest one.
        commits = history.find(Committed, job_id=campaign, invitation=key)
        if commits:
            used = sum(each.item_count for each in commits)
            found[key] = replace(found[key], contributor=commits[-1].contributor, used_items=used)
    return found


def promised_items(history: EventStore, campaign: int) -> int:
    """Return the most items that are paid before those of strangers. It cannot grow once a stranger has committed."""
    return history.fold(_PROMISED_ITEMS, history, job_id=campaign)


def _add_promises(total: int, new: Sequence[Invited | InvitationRevoked], history: EventStore) -> int:
    for event in new:
        match event:
            case Invited(late=False):
                total += event.max_items
            case InvitationRevoked():
                invited = history.latest(Invited, before=event, job_id=event.job_id, invitation=event.invitation)
                if invited and not invited.late:
                    total -= invited.max_items
    return total


_PROMISED_ITEMS = Fold((Invited, InvitationRevoked), 0, _add_promises)


def committed_items(history: EventStore, campaign: int) -> int:
    """Return how much of a campaign's room for items is taken."""
    return history.fold(_COMMITTED_ITEMS, job_id=campaign)


_COMMITTED_ITEMS: Fold[int] = Fold((Committed,), 0, lambda total, new: total + sum(each.item_count for each in new))


def standings(history: EventStore, campaign: int) -> Mapping[int, Standing]:
    """Return the standing of each submission by its ID. It is fixed at the commitment."""
    return history.fold(_STANDINGS, history, job_id=campaign)


def _add_standings(previous: dict[int, Standing], new: Sequence[Committed], history: EventStore) -> dict[int, Standing]:
    found = previous.copy()
    for commit in new:
        invited = history.latest(Invited, before=commit, job_id=commit.job_id, invitation=commit.invitation)
        if invited is None:
            found[commit.submission_id] = Standing.STRANGER
        else:
            found[commit.submission_id] = Standing.INVITED_LATE if invited.late else Standing.INVITED
    return found


_STANDINGS: Fold[dict[int, Standing]] = Fold((Committed,), {}, _add_standings)
