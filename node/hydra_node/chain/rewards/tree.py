"""A job's rewards tree, its published form, and claiming.

The publisher of a root stores the leaves so that anyone can rebuild the tree and claim. Published amounts are decimal
strings, because DAG-CBOR integers are limited to 64 bits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.bindings.events import Claimed
from hydra_node.chain.rewards import merkle
from hydra_node.chain.tx.transactions import UnconfirmedRevertError
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient

NO_ROOT = bytes(32)  # the root of an empty tree, from which nothing can be claimed
MAX_LEAVES = 100_000


class InvalidRewardsError(HydraError):
    """The rewards are malformed or do not match the root."""


@dataclass(frozen=True, slots=True)
class Reward:
    """The cumulative reward of `account` (lowercase hex) in wei, with the root of its evidence."""

    account: str
    cumulative: int
    evidence: bytes


class RewardTree:
    """A Merkle tree with one leaf per account, sorted by account. Zero rewards are omitted."""

    def __init__(self, job_id: int, rewards: Iterable[Reward]) -> None:
        self.job_id = job_id
        self.rewards = tuple(sorted((r for r in rewards if r.cumulative), key=lambda r: r.account))
        accounts = [reward.account for reward in self.rewards]
        if len(set(accounts)) != len(accounts):
            raise InvalidRewardsError("an account has two rewards in one job", expected="one leaf per account")
        leaves = [merkle.leaf(job_id, r.account, r.cumulative, r.evidence) for r in self.rewards]
        self._tree = merkle.MerkleTree(leaves) if leaves else None

    @classmethod
    def from_document(cls, job_id: int, document: object, root: bytes) -> RewardTree:
        """Rebuild the tree from a published document and verify it against `root`. Raises `InvalidRewardsError`."""
        leaves = document.get("leaves") if isinstance(document, Mapping) else None
        if not isinstance(leaves, list | tuple) or len(leaves) > MAX_LEAVES:
            raise InvalidRewardsError("the rewards document has no list of leaves")
        tree = cls(job_id, [_reward(entry) for entry in leaves])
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
        return next((reward for reward in self.rewards if reward.account == account.lower()), None)

    def proof(self, account: str) -> list[bytes]:
        """Return an account's Merkle proof. Raises `KeyError` if it has no reward."""
        for index, reward in enumerate(self.rewards):
            if reward.account == account.lower() and self._tree:
                return self._tree.proof(index)
        raise KeyError(account)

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


def _reward(entry: object) -> Reward:
    if not isinstance(entry, Mapping):
        raise InvalidRewardsError("a leaf of the document is not a map")
    account, cumulative, evidence = entry.get("account"), entry.get("cumulative"), entry.get("evidence")
    if not (
        isinstance(account, str)
        # Other spellings have the same leaf hash, but would count as different accounts.
        and re.fullmatch("0x[0-9a-fA-F]{40}", account)
        and isinstance(cumulative, str)
        and cumulative.isascii()
        and cumulative.isdecimal()
        and len(cumulative) <= 78
        and int(cumulative) < 2**256
        and isinstance(evidence, bytes)
        and len(evidence) == 32
    ):
        raise InvalidRewardsError(
            "a leaf of the document is malformed", expected="account, cumulative (decimal), evidence"
        )
    return Reward(account.lower(), int(cumulative), evidence)
