"""A two-way bridge between the block store and a Kubo daemon (decision 0098).

Kubo is a second source for the blocks that this node fetches, and it receives a pinned copy of the content that is
marked as public. Peers are served from the block store alone, so their requests never reach Kubo.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol, TypeVar

from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.fetching import READ_AHEAD, FetchLeaves
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, InvalidCidError, StorageError, StorageUnavailableError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.kubo.client import IpfsClient, check_api_address
from hydra_node.ipfs.threads import to_store_thread
from hydra_node.system.threads import ShrinkingPool

POLL_SECONDS = 1.0
RESYNC_POLLS = 60
"""Polls after which Kubo's pins are checked even if nothing has changed here."""
RETRY_SECONDS = 10.0
REQUEST_SECONDS = 15.0
SEARCH_DELAY = 1.0
"""Seconds that Hydra's peers have to deliver a block before Kubo searches its own network."""
SEARCH_SECONDS = 10.0

T = TypeVar("T")
_log = logging.getLogger(__name__)


class TimedFetch(Protocol):
    """A `Fetch` that gives up after `timeout` seconds, or after its default time."""

    async def __call__(self, *cids: Cid, timeout: float | None = None) -> None: ...


class KuboBridge:
    """Fetches from Hydra's peers and from Kubo at once, and keeps Kubo's copy of public content up to date.

    Kubo's failures are logged and retried. They never reach a caller, who gets the result of an embedded node at worst.

    Args:
        api: Multiaddr or URL of Kubo's RPC API.
        store: The node's block store.
        owner: Distinguishes this node's pins from those of other nodes that share the daemon.
        fetch: Fetches blocks from Hydra's peers.
        fetch_leaves: Fetches a DAG's leaves from Hydra's peers.

    Raises:
        StorageUnavailableError: `api` is malformed.
    """

    def __init__(self, api: str, store: BlockStore, owner: str, fetch: TimedFetch, fetch_leaves: FetchLeaves) -> None:
        self._api = check_api_address(api)
        self._store = store
        self._prefix = f"hydra-node/{owner}/"
        self._fetch = fetch
        self._fetch_leaves = fetch_leaves
        self._local = IpfsClient(api, timeout=REQUEST_SECONDS, offline=True)
        self._network = IpfsClient(api, timeout=SEARCH_SECONDS)
        # Separate pools, so that searches for absent content do not delay what Kubo has.
        self._threads = {client: ShrinkingPool(8, "kubo") for client in (self._local, self._network)}
        self._search_delay = SEARCH_DELAY
        self._published: set[Cid] | None = None
        self._unavailable = False
        self._last_warning = ""

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Publish in the background, and once more on a normal exit, since a short command may have just stored it."""
        task = asyncio.create_task(self._publish_forever(), name="kubo bridge")
        try:
            try:
                yield
            finally:
                task.cancel()
                await asyncio.wait([task])
                if not task.cancelled():
                    _log.error("publishing to Kubo had stopped", exc_info=task.exception())
            await self._reconcile(force=False)
        finally:
            for client, threads in self._threads.items():
                threads.shutdown(wait=False, cancel_futures=True)
                client.close()

    # From Kubo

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
            return await self._call(client, partial(client.block, cid))
        except ContentNotFoundError:
            return None
        except StorageError as error:
            self._report(error)
            return None

    # To Kubo

    async def _publish_forever(self) -> None:
        for poll in itertools.count():
            succeeded = await self._reconcile(force=poll % RESYNC_POLLS == 0)
            await asyncio.sleep(POLL_SECONDS if succeeded else RETRY_SECONDS)

    async def _reconcile(self, *, force: bool) -> bool:
        """Make this node's pins in Kubo match its public content, and return whether they do.

        Unless `force` is set, Kubo is trusted to still have the pins that it had the last time.
        """
        kubo = self._local
        try:
            public = await to_store_thread(self._store.public)
            if force or public != self._published:
                pins = self._own(await self._call(kubo, partial(kubo.named_pins, self._prefix)))
                for root in pins.keys() - public:
                    await self._call(kubo, partial(kubo.unpin, pins[root]))
                self._published = {root for root in public if root in pins or await self._publish(root)}
        except (StorageError, OSError) as error:
            self._report(error)
            return False
        return public == self._published

    def _tag(self, root: Cid) -> dag.Node:
        """Return the node to pin. Kubo does not count pins, so a pin of `root` itself could be the user's too."""
        return tags.node(self._prefix, root)

    def _own(self, names: dict[str, str]) -> dict[Cid, Cid]:
        """Return this node's pins by content. A name alone is not proof: the pinned CID must be that of the tag."""
        own = {}
        for pin, name in names.items():
            with contextlib.suppress(InvalidCidError):
                root = Cid.parse(name.removeprefix(self._prefix))
                if Cid.of(Multicodec.DAG_CBOR, dag.encode(self._tag(root))) == Cid.parse(pin):
                    own[root] = Cid.parse(pin)
        return own

    async def _publish(self, root: Cid) -> bool:
        """Copy a DAG to Kubo and pin it. Return False on failure, so that one DAG does not hold up the others."""
        kubo = self._local
        try:
            blocks = await to_store_thread(lambda: list(self._store.walk(root)))
            if await to_store_thread(self._store.missing, blocks):
                return False  # it is still being downloaded
            # Send every block first: Kubo's pinner searches the network for a missing one, even when offline.
            for cid in blocks:
                data = await to_store_thread(self._store.get, cid)
                await self._call(kubo, partial(kubo.put_block, replace(cid, version=1), data))
            tag = await self._call(kubo, partial(kubo.put_node, self._tag(root), pin=False))
            await self._call(kubo, partial(kubo.pin, tag, name=f"{self._prefix}{root}"))
        except StorageError as error:
            self._report(error)
            return False
        _log.info("published %s to Kubo", root)
        return True

    # Calls

    async def _call(self, client: IpfsClient, call: Callable[[], T]) -> T:
        result = await asyncio.get_running_loop().run_in_executor(self._threads[client], call)
        if self._unavailable:
            self._unavailable = False
            _log.warning("Kubo at %s is available again", self._api)
        return result

    def _report(self, error: Exception) -> None:
        """Log an outage once, and any other failure unless it repeats the previous one."""
        if isinstance(error, StorageUnavailableError):
            if not self._unavailable:
                _log.warning("Kubo is unavailable; retrying, and using Hydra's peers meanwhile: %s", error)
            self._unavailable = True
        elif str(error) != self._last_warning:
            self._last_warning = str(error)
            _log.warning("a transfer with Kubo at %s failed and will be retried: %s", self._api, error)
