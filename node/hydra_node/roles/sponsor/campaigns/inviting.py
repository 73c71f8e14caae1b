"""Invite contributors to a campaign. These functions block."""

from collections.abc import Sequence
from dataclasses import replace

from hydra_node.chain.bindings.events import Invited
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Note, Notice, Topic
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, invitation_of
from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from hydra_node.protocol.campaigns.schedule import has_closed
from hydra_node.roles.participant.invitation_links import key_of, new_link
from hydra_node.session.session import Session

_KEYS_PER_TRANSACTION = 100


def invite(
    client: ChainClient,
    campaign: int,
    keys: Sequence[str],
    report: Listener,
    *,
    max_items: int | None = None,
    is_link: bool = False,
) -> list[CampaignInvitation]:
    """Invite keys in one transaction, by default each for one full submission. Raises HydraError."""
    if max_items is None:
        max_items = client.submissions.terms(campaign).max_items
    if max_items < MIN_ITEMS:
        raise HydraError(f"no submission fits an invitation for {max_items} items", expected=f"at least {MIN_ITEMS}")
    receipt = client.submissions.invite(campaign, keys, max_items, is_link)
    made = [invitation_of(event) for event in receipt.events if isinstance(event, Invited)]
    if not all(each.paid_first for each in made):
        text = "a stranger has already committed, so new invitations are not paid first, and their bonuses last"
        report(Notice(text, Topic.INVITED_LATE, job=campaign))
    return made


def invite_one(
    session: Session, campaign: int, address: str | None, max_items: int | None, gateway: str
) -> CampaignInvitation:
    """Invite an address or, without one, whoever first uses a new link. See `Campaign.invite`."""
    if address is not None and gateway:
        raise HydraError("only a link opens a gateway", remedy="leave out the address or the gateway")
    link = new_link(campaign, gateway) if address is None else ""
    key = key_of(link, campaign).address if address is None else session.address_of(address)
    client, report = session.signer, session.report
    (made,) = invite(client, campaign, [key], report, max_items=max_items, is_link=bool(link))
    return replace(made, link=link)


def invite_once(client: ChainClient, campaign: int, addresses: Sequence[str], report: Listener) -> None:
    """Invite those who have never been invited, so that repeating a request does not undo a revocation."""
    if not addresses:
        return
    client.history.refresh()
    known = {event.invitation for event in client.history.find(Invited, job_id=campaign)}
    missing = [each for each in addresses if each not in known]
    if missing and has_closed(client, campaign):
        report(Note(f"the campaign closed before these were invited: {', '.join(missing)}"))
        return
    for start in range(0, len(missing), _KEYS_PER_TRANSACTION):
        for each in invite(client, campaign, missing[start : start + _KEYS_PER_TRANSACTION], report):
            report(Note(f"invited {each.contributor} for up to {each.max_items:,} items"))
