"""Cached polling of the chain and the block store."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from cachetools import TTLCache

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, project_events
from hydra_node.chain.rewards.tree import InvalidRewardsError, RewardTree
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.campaigns.documents import DocumentCache
from hydra_node.web.dashboard.snapshot import Balances, Snapshot

BALANCE_SECONDS = 5.0
MAX_ACCOUNTS = 20
"""Maximum number of local wallets whose balances are queried."""
LISTED_ENTRIES = 1024
"""Holds a result and a few segments for every job of the overview."""


class Watcher:
    """A source of snapshots. `keystores` contain the local wallets."""

    def __init__(self, client: ChainClient, ipfs: IpfsClient, keystores: Sequence[Path]) -> None:
        # Unavailable documents of other jobs must not delay the job that is being viewed.
        self._details = DocumentCache(ipfs)
        self._listed = DocumentCache(ipfs, LISTED_ENTRIES)
        self.client = client
        self._documents = DocumentCache(ipfs)
        self._keystores = [WalletStore(keystore) for keystore in keystores]
        self._lock = asyncio.Lock()
        self._head: tuple[int, bytes] | None = None
        self._projection = Projection()
        self._trees: dict[tuple[int, bytes], RewardTree] = {}
        self._balances = TTLCache[str, Balances](MAX_ACCOUNTS, BALANCE_SECONDS)

    def close(self) -> None:
        """Stop fetching documents."""
        self._documents.close()
        self._details.close()
        self._listed.close()

    async def poll(self) -> Snapshot:
        """Return the current state. Chain client errors propagate."""
        async with self._lock:
            await asyncio.to_thread(self._refresh)
            wallets = await asyncio.to_thread(self._wallets)
            accounts = [*wallets][:MAX_ACCOUNTS]
            return Snapshot(
                chain_id=self.client.rpc.chain_id,
                training_registry=self.client.training.address,
                currency=self.client.currency,
                now=await asyncio.to_thread(chain_time, self.client.rpc),
                history=self.client.history,
                projection=self._projection,
                document=self._documents.get,
                rewards=self.rewards,
                load=self._details.load,
                load_listed=self._listed.load,
                wallets=wallets,
                balances={each: await asyncio.to_thread(self._get_balances, each) for each in accounts},
            )

    def rewards(self, job: int) -> RewardTree | None:
        """Return the tree of a job's latest reward root, or None until its document has been fetched."""
        if (result := self._projection.rewards.get(job)) is None:
            return None
        root = result.root
        if (job, root) in self._trees:
            return self._trees[job, root]
        document = self._documents.get(result.evidence_cid)
        if document is None:
            return None
        try:
            tree = RewardTree.from_document(job, document, root)
        except InvalidRewardsError:
            return None
        self._trees[job, root] = tree
        return tree

    def _wallets(self) -> dict[str, str]:
        return {entry.address: entry.name for keystore in self._keystores for entry in keystore.list()}

    def _refresh(self) -> None:
        history = self.client.history
        history.refresh()
        events = history.all()
        newest = (len(events), events[-1].block_hash) if events else (0, b"")
        if newest != self._head:
            self._projection = project_events(events)
            self._balances.clear()
            self._head = newest

    def _get_balances(self, account: str) -> Balances:
        """Return an account's balances. They are cached only briefly, because the history has no plain transfers."""
        balances = self._balances.get(account)
        if balances is None:
            balances = Balances(self.client.token.balance_of(account), self.client.rpc.balance_of(account))
            self._balances[account] = balances
        return balances
