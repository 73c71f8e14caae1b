"""Everything that the pages show, as it was at one moment."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from hydra_node.chain.contracts.projection import Projection
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards.tree import RewardTree
from hydra_node.dashboard.nodes import RunningNode
from hydra_node.dashboard.progress import Progress
from hydra_node.storage.ipld.dag import Node


@dataclass(frozen=True, slots=True)
class Holdings:
    """What an account has, wei: tokens, and the chain's own coin for gas."""

    tokens: int
    gas: int


@dataclass(frozen=True, slots=True)
class Snapshot:
    """`now` is chain time. `wallets` names the accounts of this machine by their address; `account` is the browser's.

    `document` and `rewards` answer None for what is not here yet; asking brings it.
    """

    chain_id: int
    now: int
    history: EventStore
    books: Projection
    document: Callable[[str], Node | None]
    rewards: Callable[[int], RewardTree | None]
    wallets: Mapping[str, str] = field(default_factory=dict)
    account: str = ""
    holdings: Mapping[str, Holdings] = field(default_factory=dict)
    nodes: Sequence[RunningNode] = ()
    progress: Sequence[Progress] = ()

    def name(self, account: str) -> str:
        """How people see an account: by the name of its wallet here, or its first and last digits."""
        return self.wallets.get(account) or f"{account[:6]}…{account[-4:]}"

    def is_mine(self, account: str) -> bool:
        return account == self.account or account in self.wallets
