"""Pack a submission and commit to it. A contributor's node and a gateway both submit in this way.

A copy belongs to the earliest commitment, so a contributor first posts only a salted hash. It reveals the data's CID
after the commit window has closed, when a copy would come too late.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from eth_abi.abi import encode
from eth_utils.crypto import keccak

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import items, merkle, sealing
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.policy import MIN_ITEMS, CampaignPolicy

RevealArgs = tuple[bytes, int, str, bytes, bytes]
"""The arguments of the registry's `reveal` between the submission ID and the salt."""


@dataclass(frozen=True, slots=True)
class PreparedSubmission:
    """A packed payload, not yet encrypted even if the campaign is `sealed`, and the values to reveal for it."""

    payload: bytes
    items_root: bytes
    item_count: int
    licence_hash: bytes
    consent_hash: bytes
    sealed: bool = False

    def reveal_args(self, cid: str) -> RevealArgs:
        return (self.items_root, self.item_count, cid, self.licence_hash, self.consent_hash)

    def encrypt(self, keys: sealing.Keys) -> bytes:
        """Return the payload for a sealed campaign. The same keys give the same bytes."""
        plain = items.unpack(self.payload)
        return sealing.seal(plain.schema, plain.items, keys)


@dataclass(frozen=True, slots=True)
class Opening:
    """What opens a `commitment`. It is stored before the commitment is sent, because losing it costs the bond."""

    items_root: bytes
    item_count: int
    cid: str
    licence_hash: bytes
    consent_hash: bytes
    salt: bytes
    commitment: bytes

    def reveal(self, client: ChainClient, submission: int) -> None:
        """Reveal the submission on chain. Blocking, and safe to repeat."""
        revealed = (self.items_root, self.item_count, self.cid, self.licence_hash, self.consent_hash)
        client.submissions.reveal(submission, *revealed, self.salt, key=f"reveal-{submission}-{self.commitment.hex()}")


def prepare_items(policy: CampaignPolicy, found: Sequence[items.Item], licence: str, name: str) -> PreparedSubmission:
    """Pack items, which errors call `name`. Raises HydraError or MalformedSubmissionError."""
    if licence not in policy.licences:
        raise HydraError(
            f"the campaign does not accept the license {licence!r}", expected=f"one of {', '.join(policy.licences)}"
        )
    schema = items.Schema.of(policy.item_schema)
    if len(found) > policy.max_items:
        raise HydraError(f"{name} has {len(found)} items", expected=f"at most {policy.max_items}")
    if len(found) < MIN_ITEMS:
        raise HydraError(
            f"{name} has {len(found)} items, too few to earn a reward",
            expected=f"at least {MIN_ITEMS} valid items (20 or more recommended)",
            remedy="collect more items and submit them together",
        )
    hashes = [items.item_hash(item) for item in found]
    return PreparedSubmission(
        payload=items.pack(schema, found),
        items_root=merkle.root(hashes),
        item_count=len(found),
        licence_hash=hashlib.sha256(licence.encode()).digest(),
        consent_hash=hashlib.sha256(policy.consent.encode()).digest(),
        sealed=policy.sealed,
    )


def new_opening(client: ChainClient, campaign: int, contributor: str, revealed: RevealArgs) -> Opening:
    """Draw a salt and compute a commitment, without sending it."""
    salt = SecretStore.new_salt()
    return Opening(*revealed, salt, commitment_of(client, campaign, contributor, revealed, salt))


def commitment_of(client: ChainClient, campaign: int, contributor: str, revealed: RevealArgs, salt: bytes) -> bytes:
    """Compute `SubmissionRegistry.commitmentOf` locally, since a call would disclose the CID to the RPC provider."""
    root, count, cid, *hashes = revealed
    content = keccak(encode(["bytes32", "uint32", *["bytes32"] * 3], [root, count, keccak(text=cid), *hashes]))
    values = [client.deployment.chain_id, client.submissions.address, campaign, contributor, content, salt]
    return keccak(encode(["uint256", "address", "uint256", "address", "bytes32", "bytes32"], values))


def commit_authorization(client: ChainClient, campaign: int, contributor: str, commitment: bytes) -> dict[str, Any]:
    """Return the JSON-compatible EIP-712 message with which a contributor lets anyone commit for it. Blocking."""
    registry = client.submissions
    domain = [
        ("name", "string", "Hydra submissions"),
        ("version", "string", "1"),
        ("chainId", "uint256", client.deployment.chain_id),
        ("verifyingContract", "address", registry.address),
    ]
    message = [
        ("jobId", "uint256", campaign),
        ("contributor", "address", contributor),
        ("commitment", "bytes32", "0x" + commitment.hex()),
        ("nonce", "uint256", registry.nonces(contributor)),
        ("deadline", "uint256", registry.deadlines(campaign).commit_end),
    ]
    structs = {"EIP712Domain": domain, "Commit": message}
    return {
        "types": {key: [{"name": name, "type": kind} for name, kind, _ in fields] for key, fields in structs.items()},
        "primaryType": "Commit",
        "domain": {name: value for name, _, value in domain},
        "message": {name: value for name, _, value in message},
    }
