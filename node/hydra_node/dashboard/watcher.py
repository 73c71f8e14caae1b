"""Looks at the chain, the store and the nodes of this machine; remembers what need not be asked again."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import aiohttp

from hydra_node.campaigns.claims import newest_documents
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import Projection, books
from hydra_node.chain.rewards.tree import InvalidRewardsError, RewardTree
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.dashboard import nodes
from hydra_node.dashboard.documents import Documents
from hydra_node.dashboard.progress import ProgressReader
from hydra_node.dashboard.snapshot import Holdings, Snapshot
from hydra_node.storage.kubo.client import IpfsClient

MAX_ACCOUNTS = 20
"""Wallets whose holdings are asked for."""
NODES_SECONDS = 4.0
"""How long what the nodes said is good enough."""


class Watcher:
    """Makes snapshots. `folder` holds the nodes of this machine, `keystores` its wallets."""

    def __init__(self, client: ChainClient, ipfs: IpfsClient, folder: Path, keystores: Sequence[Path]) -> None:
        self.client = client
        self._documents = Documents(ipfs)
        self._folder = folder
        self._keystores = [WalletStore(keystore) for keystore in keystores]
        self._folders: list[nodes.NodeFolder] = []
        self._running: list[nodes.RunningNode] = []
        self._ask_again = 0.0
        self._progress = ProgressReader()
        self._one_at_a_time = asyncio.Lock()
        self._seen: tuple[int, bytes] | None = None
        self._books = Projection()
        self._settled: dict[int, str] = {}
        self._trees: dict[tuple[int, bytes], RewardTree] = {}
        self._holdings: dict[str, Holdings] = {}

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._documents.close()
        await self._session.close()

    async def look(self, account: str = "") -> Snapshot:
        """How things are now; `account` is the browser's. Raises what the chain client raises."""
        async with self._one_at_a_time:
            if time.monotonic() >= self._ask_again:
                self._folders = await asyncio.to_thread(nodes.find, self._folder)
                self._running = await nodes.ask_all(self._session, self._folders)
                self._ask_again = time.monotonic() + NODES_SECONDS
            progress = await asyncio.to_thread(self._progress.read, self._folders)
            await asyncio.to_thread(self._refresh)
            wallets = await asyncio.to_thread(self._wallets)
            accounts = [*wallets][:MAX_ACCOUNTS] + ([account] if account else [])
            return Snapshot(
                chain_id=self.client.rpc.chain_id,
                now=await asyncio.to_thread(chain_time, self.client.rpc),
                history=self.client.history,
                books=self._books,
                document=self._documents.get,
                rewards=self.rewards,
                wallets=wallets,
                account=account,
                holdings={each: await asyncio.to_thread(self._held_by, each) for each in accounts},
                nodes=self._running,
                progress=progress,
            )

    def rewards(self, job: int) -> RewardTree | None:
        """What the newest published root of a job gives to whom; None while its document is not here."""
        root = self._books.rewards[job].root if job in self._books.rewards else b""
        if (job, root) in self._trees:
            return self._trees[job, root]
        cid = self._settled.get(job)
        document = self._documents.get(cid) if cid else None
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
        if newest != self._seen:
            self._books = books(events)
            self._settled = newest_documents(history)
            self._holdings.clear()
            self._seen = newest

    def _held_by(self, account: str) -> Holdings:
        """Asked anew when something has happened: what moves tokens writes an event."""
        if account not in self._holdings:
            gas = int(self.client.rpc.request("eth_getBalance", account, "latest"), 16)
            self._holdings[account] = Holdings(self.client.token.balance_of(account), gas)
        return self._holdings[account]
