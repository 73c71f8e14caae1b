"""Whether a contributor may commit to a campaign, and under which invitation. All of it is checked before any fee.

A link contains a private key. It never leaves the contributor's device, where it signs the contributor's address.
"""

from dataclasses import dataclass
from typing import Any

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.bindings.structs import Lot
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.store import EventStore
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, committed_items, invitations, promised_items
from hydra_node.protocol.campaigns.policy import MIN_ITEMS


@dataclass(frozen=True, slots=True)
class Admission:
    """The conditions on which one contributor may commit now.

    Attributes:
        invitation: None for a stranger.
        room: The most items that the campaign and the invitation admit in one submission.
        promised_items: The items that are paid first. A stranger's commitment fails if they have become more.
        redemption: A link's signature of `redemption_message`.
    """

    invitation: CampaignInvitation | None
    room: int
    promised_items: int
    redemption: bytes = b""

    def require_room(self, item_count: int) -> None:
        """Raise HydraError unless this many items fit."""
        if item_count > self.room:
            is_capped = self.invitation is not None and self.invitation.room == self.room
            limit = "your invitation" if is_capped else "the campaign"
            raise HydraError(
                f"{limit} has room for {self.room} more items, not for {item_count}", remedy="submit fewer items"
            )

    def lot(self, commitment: bytes, item_count: int) -> Lot:
        """Return the argument of the registry's `commit`. Raises HydraError."""
        self.require_room(item_count)
        key = self.invitation.key if self.invitation else ZERO_ADDRESS
        return Lot(commitment, item_count, key, self.promised_items, self.redemption)


def find_admission(history: EventStore, campaign: int, contributor: str, link_key: str = "") -> Admission:
    """Return a contributor's conditions, given the address of its link's key, if any. Raises HydraError."""
    terms = campaign_terms(history, campaign)
    room = terms.max_total_items - committed_items(history, campaign)
    if room < MIN_ITEMS or len(history.find(Committed, job_id=campaign)) >= terms.max_submissions:
        raise HydraError(f"campaign {campaign} is full")
    used_keys = [each.invitation for each in history.find(Committed, job_id=campaign, contributor=contributor)]
    known = invitations(history, campaign, [contributor, link_key, *used_keys])
    invitation = _choose_invitation(known, contributor, link_key)
    if invitation:
        room = min(room, invitation.room)
    elif terms.invited_only:
        raise HydraError(
            f"campaign {campaign} is by invitation only, and you have none with room left",
            remedy=f"ask its sponsor for a link, or to invite {contributor}",
        )
    return Admission(invitation, min(room, terms.max_items), promised_items(history, campaign))


def _choose_invitation(
    known: dict[str, CampaignInvitation], contributor: str, link_key: str
) -> CampaignInvitation | None:
    if link_key and (link_key not in known or known[link_key].contributor not in ("", contributor)):
        raise HydraError(
            "the invitation was revoked, or used by another account", remedy="ask the sponsor for a new one"
        )
    own = [each for each in known.values() if each.contributor == contributor or each.key == link_key]
    usable = [each for each in own if each.room >= MIN_ITEMS]
    return max(usable, key=lambda each: (each.key == link_key, each.room), default=None)


def redemption_message(client: ChainClient, campaign: int, contributor: str) -> dict[str, Any]:
    """Return the EIP-712 message with which a link's key gives its invitation to one contributor."""
    return _typed_data(client, "Redeem", [("jobId", "uint256", campaign), ("contributor", "address", contributor)])


def commit_authorization(client: ChainClient, campaign: int, contributor: str, lot: Lot) -> dict[str, Any]:
    """Return the JSON-compatible EIP-712 message with which a contributor lets anyone commit for it. Blocking."""
    message: list[tuple[str, str, object]] = [
        ("jobId", "uint256", campaign),
        ("contributor", "address", contributor),
        ("commitment", "bytes32", "0x" + lot.commitment.hex()),
        ("itemCount", "uint32", lot.item_count),
        ("invitation", "address", lot.invitation),
        ("promisedItems", "uint64", lot.promised_items),
        ("nonce", "uint256", client.submissions.nonces(contributor)),
        ("deadline", "uint256", client.submissions.deadlines(campaign).commit_end),
    ]
    return _typed_data(client, "Commit", message)


def _typed_data(client: ChainClient, primary: str, message: list[tuple[str, str, object]]) -> dict[str, Any]:
    domain: list[tuple[str, str, object]] = [
        ("name", "string", "Hydra submissions"),
        ("version", "string", "1"),
        ("chainId", "uint256", client.deployment.chain_id),
        ("verifyingContract", "address", client.submissions.address),
    ]
    structs = {"EIP712Domain": domain, primary: message}
    return {
        "types": {key: [{"name": name, "type": kind} for name, kind, _ in fields] for key, fields in structs.items()},
        "primaryType": primary,
        "domain": {name: value for name, _, value in domain},
        "message": {name: value for name, _, value in message},
    }
