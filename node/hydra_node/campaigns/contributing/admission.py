"""Find out whether and how much a contributor may submit to a campaign, before any fee is paid.

To *commit* is to announce a submission on chain by its hash, which reserves a part of the campaign's budget. A
contributor either has an invitation from the sponsor, or is a *stranger*. This module also builds the messages that a
contributor signs so that somebody else can send its transactions.
"""

from dataclasses import dataclass
from typing import Any

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.structs import Lot
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.wallet.signatures import typed_data
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.budget_queue import free_items, free_unchecked_items, intake_of
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, invitations, keys_used_by
from hydra_node.protocol.campaigns.policy import MIN_ITEMS, CampaignPolicy
from hydra_node.system.terminal import pluralize


@dataclass(frozen=True, slots=True)
class Admission:
    """How many items one contributor may submit to a campaign now, and under which invitation. See `find_admission`.

    Attributes:
        invitation: The invitation to use, or None for an uninvited contributor.
        room: The most items in one submission for which the campaign's budget guarantees pay. The transaction fails if
            others have taken that budget by the time it is mined.
        unchecked: For how many of those items pay is guaranteed even if validators cannot check them. The transaction
            insists on this too.
        redemption: If the invitation is a link, its key's signature of `redemption_message`.
    """

    invitation: CampaignInvitation | None
    room: int
    unchecked: int
    redemption: bytes = b""

    @property
    def min_items(self) -> int:
        """The fewest items that a submission must have: one with an invitation, and more without."""
        return 1 if self.invitation else MIN_ITEMS

    def require_room(self, item_count: int) -> None:
        """Raise HydraError if a submission of `item_count` items is too small or too large for this contributor."""
        if item_count < self.min_items:
            raise HydraError(
                f"the submission has {pluralize(item_count, 'item')}, too few to earn a reward",
                expected=f"at least {self.min_items}",
                remedy="collect more items and submit them together",
            )
        if item_count <= self.room:
            return
        if self.invitation and self.invitation.room == self.room:
            raise HydraError(
                f"your invitation has room for {self.room} more items, not for {item_count}",
                remedy="submit fewer, or ask the sponsor for a larger one",
            )
        raise HydraError(
            f"the campaign has room for {self.room} more items, not for {item_count}", remedy="submit fewer items"
        )

    def lot(self, commitment: bytes, item_count: int) -> Lot:
        """Build the struct with which the contract's `commit` announces `item_count` items under the hash `commitment`.

        Raises:
            HydraError: The contributor may not submit this many items.
        """
        self.require_room(item_count)
        key = self.invitation.key if self.invitation else ZERO_ADDRESS
        min_unchecked = min(item_count, self.unchecked)
        return Lot(commitment, item_count, key, item_count, min_unchecked, self.redemption)


def find_admission(
    history: EventStore, campaign: int, contributor: str, link_key: str = "", *, policy: CampaignPolicy | None = None
) -> Admission:
    """Work out how many items a contributor may submit to a campaign now, and under which invitation.

    Args:
        history: The chain's events.
        campaign: The campaign's ID.
        contributor: The contributor's address.
        link_key: The address of the key in the contributor's invitation link, if there is a link.
        policy: The campaign's policy. If validators can check none of its items, an uninvited contributor gets only the
            smaller part of the budget that is open to unchecked items.

    Raises:
        HydraError: The campaign is full, needs an invitation, or the link is no longer valid.
    """
    terms = campaign_terms(history, campaign)
    taken = intake_of(history, campaign)
    known = invitations(history, campaign, [contributor, link_key, *keys_used_by(history, campaign, contributor)])
    invitation = _choose_invitation(known, contributor, link_key)
    room = min(terms.max_items, terms.max_total_items - taken.items)
    if taken.submissions >= terms.max_submissions or room < (1 if invitation else MIN_ITEMS):
        raise HydraError(f"campaign {campaign} is full")
    if invitation:
        room = min(room, invitation.room)
        return Admission(invitation, room, unchecked=room)
    if terms.invited_only:
        raise HydraError(
            f"campaign {campaign} is by invitation only, and you have none with room left",
            remedy=f"ask its sponsor for a link, or to invite {contributor}",
        )
    guaranteed = min(room, free_items(history, campaign))
    unchecked = min(guaranteed, free_unchecked_items(history, campaign))
    # In these campaigns all of a stranger's items count as unchecked. Its answers to prompts may be another's.
    if policy and (policy.view.unchecked_columns or policy.prompts is not None):
        guaranteed = unchecked
    if guaranteed < MIN_ITEMS:
        raise HydraError(f"the budget of campaign {campaign} is taken by those who came first")
    return Admission(None, guaranteed, unchecked)


def _choose_invitation(
    known: dict[str, CampaignInvitation], contributor: str, link_key: str
) -> CampaignInvitation | None:
    """Return the contributor's invitation with room left. That of the link comes first, and then the largest."""
    if link_key and (link_key not in known or known[link_key].contributor not in ("", contributor)):
        raise HydraError(
            "the invitation was revoked, or used by another account", remedy="ask the sponsor for a new one"
        )
    own = [each for each in known.values() if each.contributor == contributor or each.key == link_key]
    usable = [each for each in own if each.room]
    return max(usable, key=lambda each: (each.key == link_key, each.room), default=None)


def redemption_message(client: ChainClient, campaign: int, contributor: str) -> dict[str, Any]:
    """Return the EIP-712 message that the key in an invitation link signs, to assign the invitation to `contributor`.

    The key never leaves the contributor's device, so nobody who sees the transaction can take the invitation.
    """
    return _typed_data(client, "Redeem", [("jobId", "uint256", campaign), ("contributor", "address", contributor)])


def commit_authorization(client: ChainClient, campaign: int, contributor: str, lot: Lot) -> dict[str, Any]:
    """Return the EIP-712 message that a contributor signs so that another account can announce a submission for it.

    A gateway uses this to pay the gas of a phone. The message is JSON-compatible. Blocking.
    """
    message: list[tuple[str, str, object]] = [
        ("jobId", "uint256", campaign),
        ("contributor", "address", contributor),
        ("commitment", "bytes32", "0x" + lot.commitment.hex()),
        ("itemCount", "uint32", lot.item_count),
        ("invitation", "address", lot.invitation),
        ("minGuaranteed", "uint32", lot.min_guaranteed),
        ("minUnchecked", "uint32", lot.min_unchecked),
        ("nonce", "uint256", client.submissions.nonces(contributor)),
        ("deadline", "uint256", client.escrow.job(campaign).work_end),
    ]
    return _typed_data(client, "Commit", message)


def revoke_authorization(client: ChainClient, campaign: int, commitment: bytes) -> dict[str, Any]:
    """Return the EIP-712 message that a contributor signs so that another account can withdraw its submission."""
    return _typed_data(
        client, "Revoke", [("jobId", "uint256", campaign), ("commitment", "bytes32", "0x" + commitment.hex())]
    )


def _typed_data(client: ChainClient, primary: str, message: list[tuple[str, str, object]]) -> dict[str, Any]:
    chain_id, registry = client.deployment.chain_id, client.submissions.address
    domain = {"name": "Hydra submissions", "version": "1", "chainId": chain_id, "verifyingContract": registry}
    return typed_data(domain, primary, message)
