"""The Merkle tree of a job's rewards, whose root the validators put on chain, and the claims that it proves.

A job may pay thousands of accounts, so the chain stores only the root. Whoever publishes a root also stores the leaves
on IPFS, so that anyone can rebuild the tree and claim.

The tree is OpenZeppelin's `StandardMerkleTree`. Leaves are hashed twice, so that no inner node can be presented as a
leaf. Pairs are sorted before they are hashed, so that a proof needs no directions.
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
    """A list of a job's rewards is malformed, or does not match the Merkle root on chain."""


@dataclass(frozen=True, slots=True)
class Reward:
    """What one account has earned in a job so far, which is one leaf of the job's Merkle tree of rewards.

    Attributes:
        account: The account's address, in lowercase.
        cumulative: The wei earned over all of the job's results.
        evidence: A 32-byte hash of the work behind the amount.
    """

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
    """Return the hash of one account's reward in a job's Merkle tree, as the escrow contract computes it.

    That is keccak256(keccak256(abi.encode(jobId, account, cumulative, evidence))). See `Reward` for the arguments.

    Raises:
        InvalidRewardsError: A value does not fit its Solidity type.
    """
    # Not the ABI library, which takes ten times as long as the hashes, for each of thousands of leaves.
    is_in_range = 0 <= job_id < 2**256 and 0 <= cumulative < 2**256
    if not is_in_range or not re.fullmatch(_ACCOUNT, account) or len(evidence) != 32:
        raise InvalidRewardsError(f"the reward of {account[:80]!r} is malformed")
    encoded = b"".join(number.to_bytes(32) for number in (job_id, int(account, 16), cumulative)) + evidence
    return keccak(keccak(encoded))


def hash_pair(a: bytes, b: bytes) -> bytes:
    """Return the parent of two nodes of a Merkle tree: the keccak256 of both, sorted so that order is irrelevant."""
    return keccak(a + b if a < b else b + a)


class MerkleTree:
    """A Merkle tree over one or more 32-byte leaf hashes, laid out like OpenZeppelin's `StandardMerkleTree`.

    The nodes lie in one array: the root first, the children of node i at 2i + 1 and 2i + 2, and the leaves last, in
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
        """Return the Merkle proof of the leaf that had this `index` in the constructor: its siblings up to the root."""
        node = self._positions[index]
        siblings = []
        while node:
            siblings.append(self._nodes[node + 1 if node % 2 else node - 1])
            node = (node - 1) // 2
        return siblings


class RewardTree:
    """The Merkle tree of all rewards of one job, which yields the root for the chain and each account's proof to claim.

    It has one leaf for each account, sorted by account. Rewards of zero are left out.
    """

    def __init__(self, job_id: int, rewards: Iterable[Reward]) -> None:
        self.job_id = job_id
        self.rewards = tuple(sorted((r for r in rewards if r.cumulative), key=lambda r: r.account))
        self._indices = {reward.account: index for index, reward in enumerate(self.rewards)}
        # The contract remembers one claimed amount for each account, so a second leaf would count in the total but
        # never be paid in full.
        if len(self._indices) != len(self.rewards):
            raise InvalidRewardsError("an account has two rewards in one job", expected="one leaf per account")
        leaves = [leaf(job_id, r.account, r.cumulative, r.evidence) for r in self.rewards]
        self._tree = MerkleTree(leaves) if leaves else None

    @classmethod
    def from_document(cls, job_id: int, document: object, root: bytes) -> RewardTree:
        """Rebuild a job's tree of rewards from an untrusted `document` with its "leaves", and verify it against `root`.

        Raises:
            InvalidRewardsError: The document is malformed, or leads to another root.
        """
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
        """The 32-byte Merkle root of the rewards, or `NO_ROOT` if nobody is rewarded."""
        return self._tree.root if self._tree else NO_ROOT

    @property
    def total(self) -> int:
        """The sum of all rewards, in wei."""
        return sum(reward.cumulative for reward in self.rewards)

    def reward_of(self, account: str) -> Reward | None:
        """Return the reward of the account with this address, in any case, or None if the tree has none for it."""
        index = self._indices.get(account.lower())
        return None if index is None else self.rewards[index]

    def proof(self, account: str) -> list[bytes]:
        """Return the Merkle proof with which `account` claims its reward. Raises `KeyError` if it has no reward."""
        if self._tree is None:
            raise KeyError(account)
        return self._tree.proof(self._indices[account.lower()])

    def leaves(self) -> list[dict[str, str | bytes]]:
        """Return the rewards as the list of dictionaries that is published on IPFS, and that `from_document` reads."""
        return [{"account": r.account, "cumulative": str(r.cumulative), "evidence": r.evidence} for r in self.rewards]


def claim(client: ChainClient, tree: RewardTree, account: str) -> int:
    """Have the escrow contract pay `account` the unclaimed part of its reward in `tree`. Return the wei paid, or 0.

    The client's wallet pays the gas, and need not be `account`. Blocking.
    """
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
