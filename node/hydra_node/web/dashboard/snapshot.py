"""The point-in-time state from which pages are rendered."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.projection import Projection
from hydra_node.chain.events.store import EventStore
from hydra_node.chain.rewards.tree import RewardTree
from hydra_node.ipfs.ipld.dag import Node
from hydra_node.protocol.campaigns.documents import Loaded


@dataclass(frozen=True, slots=True)
class Balances:
    """An account's token and native coin balances, in wei."""

    tokens: int
    gas: int


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The chain's state at chain time `now`.

    `wallets` maps local addresses to wallet names. On a cache miss, `document` and `rewards` return None and start a
    background fetch; `load` is `DocumentCache.load`, and `load_listed` the same for the overview's many jobs.
    """

    chain_id: int
    training_registry: str
    currency: Currency
    now: int
    history: EventStore
    projection: Projection
    document: Callable[[str], Node | None]
    rewards: Callable[[int], RewardTree | None]
    load: Callable[..., Loaded[Any]]
    load_listed: Callable[..., Loaded[Any]]
    wallets: Mapping[str, str] = field(default_factory=dict)
    balances: Mapping[str, Balances] = field(default_factory=dict)

    def name(self, account: str) -> str:
        """Return an account's local wallet name, or its abbreviated address."""
        return self.wallets.get(account) or f"{account[:6]}…{account[-4:]}"

    def is_mine(self, account: str) -> bool:
        return account in self.wallets
