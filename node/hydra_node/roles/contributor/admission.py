"""Whether a contributor may commit to a campaign, and under which invitation. All of it is checked before any fee.

A link contains a private key. It never leaves the contributor's device, where it signs the contributor's address.
"""

from dataclasses import dataclass
from typing import Any

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.structs import Lot
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.store import EventStore
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.budget_queue import free_items, free_unchecked_items, intake_of
from hydra_node.protocol.campaigns.documents import campaign_terms
from hydra_node.protocol.campaigns.invitations import CampaignInvitation, invitations, keys_used_by
from hydra_node.protocol.campaigns.policy import MIN_ITEMS, CampaignPolicy
from hydra_node.system.terminal import pluralize


@dataclass(frozen=True, slots=True)
class Admission:
    """The conditions on which one contributor may commit now.

    Attributes:
        invitation: None for a stranger.
        room: The most items in one submission that the budget covers. A commitment fails if fewer are covered by then.
        unchecked: How many of those are covered even if validators cannot check them. A commitment insists on this too.
        redemption: A link's signature of `redemption_message`.
    """

    invitation: CampaignInvitation | None
    room: int
    unchecked: int
    redemption: bytes = b""

    @property
    def min_items(self) -> int:
        """The fewest items in one submission."""
        return 1 if self.invitation else MIN_ITEMS

    def require_room(self, item_count: int) -> None:
        """Raise HydraError unless a submission may have this many items."""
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
        """Return the argument of the registry's `commit`. Raises HydraError."""
        self.require_room(item_count)
        key = self.invitation.key if self.invitation else ZERO_ADDRESS
        min_unchecked = min(item_count, self.unchecked)
        return Lot(commitment, item_count, key, item_count, min_unchecked, self.redemption)


def find_admission(
    history: EventStore, campaign: int, contributor: str, link_key: str = "", *, policy: CampaignPolicy | None = None
) -> Admission:
    """Return the conditions on which a contributor may commit.

    Args:
        history: The chain's events.
        campaign: Campaign ID.
        contributor: The contributor's address.
        link_key: The address of its link's key, if it has a link.
        policy: The campaign's policy. If it leaves every item unchecked, a stranger's guarantee ends at their cap.

    Raises:
        HydraError: The contributor can submit nothing.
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
    if policy and _checks_nothing(policy):
        guaranteed = unchecked
    if guaranteed < MIN_ITEMS:
        raise HydraError(f"the budget of campaign {campaign} is taken by those who came first")
    return Admission(None, guaranteed, unchecked)


def _checks_nothing(policy: CampaignPolicy) -> bool:
    """Return whether all of a stranger's items count as unchecked. Its answers to prompts may be another's."""
    return bool(policy.view.unchecked_columns) or policy.prompts is not None


def _choose_invitation(
    known: dict[str, CampaignInvitation], contributor: str, link_key: str
) -> CampaignInvitation | None:
    if link_key and (link_key not in known or known[link_key].contributor not in ("", contributor)):
        raise HydraError(
            "the invitation was revoked, or used by another account", remedy="ask the sponsor for a new one"
        )
    own = [each for each in known.values() if each.contributor == contributor or each.key == link_key]
    usable = [each for each in own if each.room]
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
        ("minGuaranteed", "uint32", lot.min_guaranteed),
        ("minUnchecked", "uint32", lot.min_unchecked),
        ("nonce", "uint256", client.submissions.nonces(contributor)),
        ("deadline", "uint256", client.escrow.job(campaign).work_end),
    ]
    return _typed_data(client, "Commit", message)


def revoke_authorization(client: ChainClient, campaign: int, commitment: bytes) -> dict[str, Any]:
    """Return the EIP-712 message with which a contributor lets anyone revoke one of its submissions."""
    return _typed_data(
        client, "Revoke", [("jobId", "uint256", campaign), ("commitment", "bytes32", "0x" + commitment.hex())]
    )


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
