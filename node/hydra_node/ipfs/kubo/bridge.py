"""The bridge between a node's block store and a Kubo daemon, and through that daemon to the public IPFS network.

Hydra's peers use the CIDs of IPFS, but not its Bitswap protocol, so the two networks cannot exchange blocks directly.
`KuboBridge` makes Kubo a second source for the blocks that this node fetches, and `copy_to_kubo` publishes content when
the user asks for it. Peers are served from the block store alone. If their requests reached Kubo, anybody could make
this node distribute anything.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol

from hydra_node.ipfs.blockstore.fetching import READ_AHEAD, FetchLeaves
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, StorageError, StorageUnavailableError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient, check_api_address
from hydra_node.ipfs.threads import to_store_thread
from hydra_node.system.threads import ShrinkingPool

REQUEST_SECONDS = 15.0
SEARCH_DELAY = 1.0
"""Seconds that Hydra's peers have to deliver a block before Kubo searches its own network."""
SEARCH_SECONDS = 10.0

_log = logging.getLogger(__name__)


class TimedFetch(Protocol):
    """A `Fetch` that gives up after `timeout` seconds, or after its default time."""

    async def __call__(self, *cids: Cid, timeout: float | None = None) -> None: ...


class KuboBridge:
    """Fetches from Hydra's peers and from Kubo at once.

    Kubo's failures are logged and retried. They never reach a caller, who gets the result of an embedded node at worst.

    Args:
        api: Multiaddr or URL of Kubo's RPC API.
        store: The node's block store.
        fetch: Fetches blocks from Hydra's peers.
        fetch_leaves: Fetches a DAG's leaves from Hydra's peers.

    Raises:
        StorageUnavailableError: `api` is malformed.
    """

    def __init__(self, api: str, store: BlockStore, fetch: TimedFetch, fetch_leaves: FetchLeaves) -> None:
        self._api = check_api_address(api)
        self._store = store
        self._fetch = fetch
        self._fetch_leaves = fetch_leaves
        self._local = IpfsClient(api, timeout=REQUEST_SECONDS, offline=True)
        self._network = IpfsClient(api, timeout=SEARCH_SECONDS)
        # Separate pools, so that searches for absent content do not delay what Kubo has.
        self._threads = {client: ShrinkingPool(8, "kubo") for client in (self._local, self._network)}
        self._search_delay = SEARCH_DELAY
        self._unavailable = False
        self._last_warning = ""

    def close(self) -> None:
        """Stop the bridge's threads, and close its connections to Kubo."""
        for client, threads in self._threads.items():
            threads.shutdown(wait=False, cancel_futures=True)
            client.close()

    async def fetch(self, *cids: Cid, timeout: float | None = None) -> None:
        """Fetch, verify and store blocks. Raises ContentNotFoundError if neither side delivers in `timeout` seconds."""
        await self._race(partial(self._fetch, *cids, timeout=timeout), cids)

    async def fetch_leaves(self, root: Cid, leaves: Sequence[Cid]) -> None:
        """Download as many of the leaves under `root` as either side readily delivers."""
        await self._race(partial(self._fetch_leaves, root, leaves), leaves)

    async def _race(self, from_peers: Callable[[], Awaitable[None]], cids: Sequence[Cid]) -> None:
        delivered = asyncio.Event()

        async def ask_peers() -> None:
            while True:
                delivered.clear()
                try:
                    return await from_peers()
                except ContentNotFoundError:
                    if not delivered.is_set():  # otherwise Kubo is making progress
                        raise

        tasks = [asyncio.create_task(ask_peers()), asyncio.create_task(self._pull(cids, delivered))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if all(task.exception() for task in done):
                done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _pull(self, cids: Sequence[Cid], delivered: asyncio.Event) -> None:
        """Copy blocks from Kubo until all are stored, whichever side delivers them."""
        for at in range(0, len(cids), READ_AHEAD):
            client = self._local
            window = cids[at : at + READ_AHEAD]
            while missing := await to_store_thread(self._store.missing, window):
                answers = await asyncio.gather(*(self._get(client, cid) for cid in missing))
                blocks = {cid: data for cid, data in zip(missing, answers, strict=True) if data is not None}
                if blocks:
                    await to_store_thread(self._store.put_all, blocks)
                    delivered.set()
                if client is self._network:
                    self._search_delay = 0.0 if blocks else SEARCH_DELAY
                if not blocks:
                    await asyncio.sleep(self._search_delay)
                    client = self._network if client is self._local else self._local

    async def _get(self, client: IpfsClient, cid: Cid) -> bytes | None:
        try:
            block = await asyncio.get_running_loop().run_in_executor(self._threads[client], client.block, cid)
        except ContentNotFoundError:
            return None
        except StorageError as error:
            self._report(error)
            return None
        if self._unavailable:
            self._unavailable = False
            _log.warning("Kubo at %s is available again", self._api)
        return block

    def _report(self, error: Exception) -> None:
        """Log an outage once, and any other failure unless it repeats the previous one."""
        if isinstance(error, StorageUnavailableError):
            if not self._unavailable:
                _log.warning("Kubo is unavailable; retrying, and using Hydra's peers meanwhile: %s", error)
            self._unavailable = True
        elif str(error) != self._last_warning:
            self._last_warning = str(error)
            _log.warning("a transfer with Kubo at %s failed and will be retried: %s", self._api, error)


def copy_to_kubo(store: BlockStore, root: Cid, api: str) -> None:
    """Copy a DAG from the block store to the Kubo daemon at `api`, and pin it there. Blocking.

    Raises:
        StorageError: The store lacks a block of the DAG, or Kubo fails or does not answer.
    """
    with IpfsClient(api, offline=True) as kubo:
        # Send every block first: Kubo's pinner searches the network for a missing one, even when offline.
        for cid in store.walk(root):
            kubo.put_block(replace(cid, version=1), store.get(cid))
        kubo.pin(root)
