"""Rewards: the Merkle tree whose root the validators put on chain, and the claims that it proves.

The tree is OpenZeppelin's `StandardMerkleTree`. Leaves are hashed twice, so that no inner node can be presented as a
leaf; pairs are sorted before they are hashed, so that a proof needs no directions. The publisher of a root also stores
the leaves, so that anyone can rebuild the tree and claim.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import msgspec
from eth_hash.auto import keccak

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Claimed
from hydra_node.chain.tx.transactions import UnconfirmedRevertError
from hydra_node.errors import RefusedInputError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient

NO_ROOT = bytes(32)  # the root of an empty tree, from which nothing can be claimed
MAX_LEAVES = 100_000
_ACCOUNT = r"\A0x[0-9a-fA-F]{40}\Z"


class InvalidRewardsError(RefusedInputError):
    """The rewards are malformed or do not match the root."""


@dataclass(frozen=True, slots=True)
class Reward:
    """The cumulative reward of `account` (lowercase hex) in wei, with the root of its evidence."""

    account: str
    cumulative: int
    evidence: bytes


class _PublishedLeaf(msgspec.Struct):
    # Other spellings of an account have the same leaf hash, but would count as different accounts.
    account: Annotated[str, msgspec.Meta(pattern=_ACCOUNT)]
    cumulative: Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,78}\Z")]  # DAG-CBOR's integers have only 64 bits
    evidence: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class _Published(msgspec.Struct):
    leaves: Annotated[list[object], msgspec.Meta(max_length=MAX_LEAVES)]


def leaf(job_id: int, account: str, cumulative: int, evidence: bytes) -> bytes:
    """Return keccak256(keccak256(abi.encode(jobId, account, cumulative, evidence))).

    `account` is a hex address, `cumulative` is wei over all rounds of the job, and `evidence` is the 32-byte root of
    the data behind the amount. Raises `InvalidRewardsError` if a value does not fit its Solidity type.
    """
    # Not the ABI library, which takes ten times as long as the hashes, for each of thousands of leaves.
    is_in_range = 0 <= job_id < 2**256 and 0 <= cumulative < 2**256
    if not is_in_range or not re.fullmatch(_ACCOUNT, account) or len(evidence) != 32:
        raise InvalidRewardsError(f"the reward of {account[:80]!r} is malformed")
    encoded = b"".join(number.to_bytes(32) for number in (job_id, int(account, 16), cumulative)) + evidence
    return keccak(keccak(encoded))


def hash_pair(a: bytes, b: bytes) -> bytes:
    """Return the commutative hash of two nodes."""
    return keccak(a + b if a < b else b + a)


class MerkleTree:
    """A tree over leaf hashes; `proof(i)` is for the i-th leaf in the order given to the constructor.

    The nodes lie in one array: the root first, the children of node i at 2i + 1 and 2i + 2, the leaves last in
    descending order of their hashes.
    """

    def __init__(self, leaves: Sequence[bytes]) -> None:
        if not leaves:
            raise InvalidRewardsError("a Merkle tree needs at least one leaf")
        if any(len(each) != 32 for each in leaves):
            raise InvalidRewardsError("a leaf of a Merkle tree is not a hash", expected="32 bytes")
        size = 2 * len(leaves) - 1
        self._nodes = [b""] * size
        self._positions = [0] * len(leaves)
        for rank, index in enumerate(sorted(range(len(leaves)), key=lambda i: leaves[i])):
            self._positions[index] = size - 1 - rank
            self._nodes[size - 1 - rank] = leaves[index]
        for parent in reversed(range(len(leaves) - 1)):
            self._nodes[parent] = hash_pair(self._nodes[2 * parent + 1], self._nodes[2 * parent + 2])

    @property
    def root(self) -> bytes:
        return self._nodes[0]

    def proof(self, index: int) -> list[bytes]:
        """Return the siblings from leaf `index` up to the root."""
        node = self._positions[index]
        siblings = []
        while node:
            siblings.append(self._nodes[node + 1 if node % 2 else node - 1])
            node = (node - 1) // 2
        return siblings


class RewardTree:
    """A Merkle tree with one leaf per account, sorted by account. Zero rewards are omitted."""

    def __init__(self, job_id: int, rewards: Iterable[Reward]) -> None:
        self.job_id = job_id
        self.rewards = tuple(sorted((r for r in rewards if r.cumulative), key=lambda r: r.account))
        self._indices = {reward.account: index for index, reward in enumerate(self.rewards)}
        if len(self._indices) != len(self.rewards):
            raise InvalidRewardsError("an account has two rewards in one job", expected="one leaf per account")
        leaves = [leaf(job_id, r.account, r.cumulative, r.evidence) for r in self.rewards]
        self._tree = MerkleTree(leaves) if leaves else None

    @classmethod
    def from_document(cls, job_id: int, document: object, root: bytes) -> RewardTree:
        """Rebuild the tree from a published document and verify it against `root`. Raises `InvalidRewardsError`."""
        try:
            published = msgspec.convert(document, _Published)
            # One leaf at a time, because no other thread runs while msgspec matches patterns.
            leaves = [msgspec.convert(each, _PublishedLeaf, builtin_types=[bytes]) for each in published.leaves]
        except msgspec.ValidationError as error:
            raise InvalidRewardsError(f"the rewards document is malformed ({error})") from None
        tree = cls(job_id, [Reward(each.account.lower(), int(each.cumulative), each.evidence) for each in leaves])
        if tree.root != root:
            raise InvalidRewardsError(
                f"the rewards document has root {tree.root.hex()}",
                expected=root.hex(),
                remedy="fetch the document named by the newest settlement",
            )
        return tree

    @property
    def root(self) -> bytes:
        """The 32-byte root, or `NO_ROOT` if the tree is empty."""
        return self._tree.root if self._tree else NO_ROOT

    @property
    def total(self) -> int:
        """The sum of all rewards, in wei."""
        return sum(reward.cumulative for reward in self.rewards)

    def reward_of(self, account: str) -> Reward | None:
        index = self._indices.get(account.lower())
        return None if index is None else self.rewards[index]

    def proof(self, account: str) -> list[bytes]:
        """Return an account's Merkle proof. Raises `KeyError` if it has no reward."""
        if self._tree is None:
            raise KeyError(account)
        return self._tree.proof(self._indices[account.lower()])

    def leaves(self) -> list[dict[str, str | bytes]]:
        """Return the leaves in their published form."""
        return [{"account": r.account, "cumulative": str(r.cumulative), "evidence": r.evidence} for r in self.rewards]


def claim(client: ChainClient, tree: RewardTree, account: str) -> int:
    """Claim an account's outstanding reward and return the wei paid, which may be 0."""
    reward = tree.reward_of(account)
    if reward is None or client.escrow.claimed(tree.job_id, account) >= reward.cumulative:
        return 0
    try:
        receipt = client.escrow.claim(tree.job_id, account, reward.cumulative, reward.evidence, tree.proof(account))
    except (RevertedError, UnconfirmedRevertError) as error:
        if error.error_name == "NothingToClaim":  # anyone may have claimed for the account in the meantime
            return 0
        raise
    return receipt.event(Claimed).amount
