"""Invite trusted contributors to a campaign, by address or by secret link. These functions block.

An invitation sets aside the pay for a number of items, so that nobody else can use up that part of the budget.
"""

from collections.abc import Sequence
from dataclasses import replace

from hydra_node.campaigns.invitation_links import invitation_key, new_invitation_link
from hydra_node.chain.bindings.events import Invited
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import WalletNotFoundError
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.budget_queue import expire_overdue, free_items, wanted_items
from hydra_node.protocol.campaigns.documents import campaign_terms, download_policy, policy_source
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, invitation_of
from hydra_node.session.session import Session
from hydra_node.storage.datasets import run_with_peers

_PAIRS_PER_JUDGE = 20  # fewer could not show that a judge takes care, and would earn little
_KEYS_PER_TRANSACTION = 100
USUAL_GROUP = 30
"""The number of contributors that a campaign is assumed to have, which is about the size of a school class.

By default, a single invitation allows the campaign's wanted items divided by this number.
"""


def invite(
    client: ChainClient, campaign: int, keys: Sequence[str], max_items: int, *, is_link: bool = False
) -> list[CampaignInvitation]:
    """Send one transaction that invites each of the addresses `keys` to submit up to `max_items` items to a campaign.

    With `is_link`, the addresses belong to the keys in invitation links, and not to the contributors themselves.

    Raises:
        HydraError: The campaign's remaining budget does not cover the items.
    """
    expire_overdue(client, campaign)
    free = free_items(client.history, campaign)
    needed = len(keys) * max_items
    if needed > free:
        fewer = "invite for fewer items, " if free >= len(keys) else ""
        raise HydraError(
            f"the budget of campaign {campaign} covers {free:,} more items, not {needed:,}",
            remedy=f"{fewer}revoke unused invitations, or open another campaign",
        )
    receipt = client.submissions.invite(campaign, keys, max_items, is_link)
    return [invitation_of(event) for event in receipt.events if isinstance(event, Invited)]


def _equal_share(client: ChainClient, campaign: int, people: int) -> int:
    """Divide the free items among `people`. Strangers, if they are admitted, together count as one more."""
    client.history.refresh()
    shares = people if campaign_terms(client.history, campaign).invited_only else people + 1
    return max(1, free_items(client.history, campaign) // shares)


def _answerable(session: Session, campaign: int, share: int, *, for_judges: int = 0) -> int:
    """Lower a `share` of the items to the number of prompts, since a person is paid for one answer to each.

    If the campaign collects judgments, the share is at least `for_judges`.
    """
    source = policy_source(session.signer.history, campaign)
    policy = run_with_peers(session, lambda ipfs: download_policy(ipfs, *source), session.signer)
    share = max(share, for_judges) if policy.view.has_judgments else share
    return min(share, policy.prompts.count) if policy.prompts else share


def invite_group(
    session: Session, campaign: int, count: int, max_items: int | None, gateway: str
) -> list[CampaignInvitation]:
    """Make `count` secret invitation links to a campaign, each for one person and up to `max_items` items.

    By default, the people share the remaining budget equally. The links open the page at the URL `gateway`.
    """
    # With a second transaction, a failure could lose the secrets of links that already hold a place.
    if not 1 <= count <= _KEYS_PER_TRANSACTION:
        raise HydraError(f"cannot make {count} links at once", expected=f"1 to {_KEYS_PER_TRANSACTION}")
    if gateway and session.host_key is not None:
        raise HydraError(
            "the people on a host's page need no invitation", remedy="show them the code from: hydra-node host start"
        )
    client = session.signer
    if max_items is None:
        max_items = _answerable(session, campaign, _equal_share(client, campaign, count))
    links = [new_invitation_link(campaign, gateway) for _ in range(count)]
    keys = [invitation_key(link, campaign).address for link in links]
    made = invite(client, campaign, keys, max_items, is_link=True)
    return [replace(invitation, link=link) for invitation, link in zip(made, links, strict=True)]


def invite_one(
    session: Session, campaign: int, address: str | None, max_items: int | None, gateway: str
) -> CampaignInvitation:
    """Invite one contributor to a campaign: the given `address` or, without one, whoever first uses a new link."""
    if address is not None and gateway:
        raise HydraError("only a link opens a gateway", remedy="leave out the address or the gateway")
    client = session.signer
    if max_items is None:
        client.history.refresh()
        wanted = wanted_items(client.history, campaign)
        for_judges = min(_PAIRS_PER_JUDGE, free_items(client.history, campaign))
        max_items = _answerable(session, campaign, max(1, wanted // USUAL_GROUP), for_judges=for_judges)
    if address is None:
        return invite_group(session, campaign, 1, max_items, gateway)[0]
    try:
        invited = session.address_of(address)
    except WalletNotFoundError as error:
        remedy = "pass the address that `hydra-node balance` shows on the contributor's computer"
        raise WalletNotFoundError(f"this computer has no wallet {address!r}", remedy=remedy) from error
    return invite(client, campaign, [invited], max_items)[0]
