"""Finding, fetching and serving blocks, one by one or as a large file from many peers.

A `blocks/1` request is a binary CID, and the response's payload is the block, which is verified against that CID. Only
roots have provider records in the DHT; a child block is first requested from the peers that had its parent.

As in BitTorrent, the downloaders of a large file announce it before they have it, fetch its blocks in different orders
and serve each other, which takes load off the first provider. A download is only a shortcut: if it stalls, it ends
quietly, and `FetchingReader` searches for each remaining block with `BlockExchange.fetch`, which withstands hostile
peers.

On a hosted network, a block goes only to the host, to the node's own member, and to those whom `BlockExchange.allows`
names. `protocol.access` derives that from the chain. Elsewhere, anybody gets any block that has no seal.

A sealed block goes only to a peer that has sealed it too, and says so in its request's payload. Otherwise a stranger
could name the block as a job's input, and get it from the validator that fetches it unawares.
"""

import asyncio
import contextlib
import hashlib
import itertools
import logging
import random
import secrets
import time
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence

from cachetools import FIFOCache, TTLCache

from hydra_node.ipfs.blockstore import seals, tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, StorageError
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.ipfs.ipld.links import probable_links
from hydra_node.ipfs.threads import to_decoding_thread, to_store_thread
from hydra_node.p2p.errors import BlockRefusedError, BlockUnavailableError, MalformedFrameError, PeerError, RemoteError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.node.peer import BLOCKS_PROTOCOL, PeerNode
from hydra_node.p2p.tasks import cancel_all, first_error, race
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.upload_scheduler import UploadScheduler
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)


PROTOCOL = BLOCKS_PROTOCOL
POSSESSION_PROTOCOL = "possession/1"
"""A request is a nonce and a binary CID. The response is the SHA-256 of the nonce and all blocks under that root."""
NONCE_BYTES = 32
_KEEPS_SEAL = b"sealed"
REFUSAL_SECONDS = 5.0
"""How long to keep asking for a block that a peer refuses. The peer may not have seen the chain's permission yet."""
PROVIDER_TTL = 3600.0
FETCH_SECONDS = 30.0
REQUEST_SECONDS = 15.0
HEDGE_SECONDS = 1.0
"""The seconds to wait for a requested block that is not arriving, before another peer is asked for it as well."""
FIRST_RETRY_SECONDS = 0.25
MAX_RETRY_SECONDS = 4.0
PIN_POLL_SECONDS = 0.2
IDLE_PIN_POLL_SECONDS = 2.0
_IDLE_FACTOR = 0.05  # of the time since the pins last changed
_PINS_PER_POLL = 500
MAX_BANS = 4096
BAN_SECONDS = 30 * 86_400.0
ABSENCE_SECONDS = 300.0
"""For how many seconds a peer that was unreachable or timed out is asked for blocks only after the other peers."""
MAX_PARENTS = 65536
_LINKS_PER_TURN = 256
MAX_FALLBACK_PEERS = 16
LOOKUP_SECONDS = 10.0
MIN_PROGRESS = 32 * 1024
"""While a requested block arrives at more than this many bytes per second, no further peer is asked for it.

A duplicate request would only load another peer's slow uplink.
"""


class BlockExchange:
    """Serves the blocks of a store to other peers, and fetches missing blocks from them.

    Attributes:
        uploads: Shares `upload_limit`, in bytes per second, among all of the node's transfers.
        banned: The peers that sent a block that did not match its CID. They are not asked again.
        allows: On a hosted network, tells whether the member with a given account may get a block. It runs in a thread,
            and may block.
        may_unseal: Likewise, tells whether a peer may get a block that is sealed for the campaign with a given ID.
            The last argument is whether that peer has sealed the block too.
    """

    def __init__(self, node: PeerNode, store: BlockStore, upload_limit: float | None = None) -> None:
        self._node = node
        self._store = store
        self.uploads = UploadScheduler(upload_limit, node.origin)
        self.banned = TTLCache[PeerId, None](MAX_BANS, BAN_SECONDS)
        self.allows: Callable[[str, Cid], bool] = lambda _account, _cid: False
        self.may_unseal: Callable[[PeerId, int, bool], bool] = lambda _peer, _campaign, _keeps_seal: False
        self._refused = TTLCache[Cid, None](MAX_PARENTS, REFUSAL_SECONDS)
        self._absent = TTLCache[PeerId, None](MAX_BANS, ABSENCE_SECONDS)
        self._parents = FIFOCache[bytes, tuple[PeerId, ...]](MAX_PARENTS)
        self._recent: list[PeerId] = []  # the peers that last delivered a block, latest first
        self._provided: Counter[Cid] = Counter()
        self._locks: weakref.WeakValueDictionary[Cid, asyncio.Lock] = weakref.WeakValueDictionary()
        self._download_locks: weakref.WeakValueDictionary[Cid, asyncio.Lock] = weakref.WeakValueDictionary()
        self._rotation = itertools.count()
        self._serving = HandlerThreads(PROTOCOL, node.subnet, threads=8, share=4)
        node.handle(PROTOCOL, self._serve)
        node.handle(POSSESSION_PROTOCOL, self._prove_possession)

    async def provide(self, cid: Cid) -> None:
        """Announce in the DHT that this node has the content whose root is `cid`, until `withdraw` is called.

        A node in client mode announces nothing.
        """
        if self._node.client_mode:
            return
        self._provided[cid] += 1
        if self._provided[cid] == 1:
            await self._node.dht.publish(provider_key(cid), b"", PROVIDER_TTL)

    def withdraw(self, cid: Cid) -> None:
        """Undo one call of `provide`. Once all calls for `cid` are undone, its announcement is left to expire."""
        self._provided[cid] -= 1
        if self._provided[cid] <= 0:
            del self._provided[cid]
            self._node.dht.withdraw(provider_key(cid))

    async def provide_pins(self) -> None:
        """Keep all pinned content announced in the DHT, also what other processes pin, until canceled."""
        announced: dict[Cid, Cid] = {}
        clock = asyncio.get_running_loop().time
        seen, changed_at = None, clock()
        while True:
            modified = (self._store.directory / "pins").stat().st_mtime_ns
            if modified != seen:
                seen, changed_at = modified, clock()
                pins = await to_store_thread(self._store.pins)
                for pin in announced.keys() - pins:
                    self.withdraw(announced.pop(pin))
                for pin, file in (await to_store_thread(self._files_of, pins - announced.keys())).items():
                    announced[pin] = file
                    await self.provide(file)
            # A look reads all pins, and a campaign adds thousands one by one. This keeps the share of time constant.
            pause = PIN_POLL_SECONDS * max(1, len(announced) / _PINS_PER_POLL)
            await asyncio.sleep(max(pause, min(_IDLE_FACTOR * (clock() - changed_at), IDLE_PIN_POLL_SECONDS)))

    def _files_of(self, pins: Iterable[Cid]) -> dict[Cid, Cid]:
        return {pin: tags.read(self._store, pin)[1] for pin in pins}

    async def providers(self, cid: Cid) -> list[PeerId]:
        """Return the other peers that have announced in the DHT that they have the content whose root is `cid`."""
        records = await self._node.dht.find(provider_key(cid))
        return [record.peer_id for record in records if record.peer_id != self._node.peer_id]

    async def fetch(self, *cids: Cid, timeout: float | None = None) -> None:
        """Fetch, verify and store blocks, retrying for up to `timeout` seconds. Raises ContentNotFoundError."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for cid in cids:
                    tasks.create_task(self._fetch_one(cid, timeout))
        except ExceptionGroup as group:
            raise first_error(group) from group

    async def fetch_leaves(self, root: Cid, leaves: Sequence[Cid]) -> None:
        """Download the missing data blocks (`leaves`) of the file `root` from many peers at once, as in BitTorrent.

        This returns without an error if the download stalls, so the caller must `fetch` whatever is still missing. Only
        errors of the block store, such as an exceeded quota, are raised.
        """
        async with self._download_locks.setdefault(root, asyncio.Lock()):
            missing = await to_store_thread(self._store.missing, leaves)
            await _Download(self._store, self, root).run(missing)

    async def _fetch_one(self, cid: Cid, timeout: float | None) -> None:
        limit = FETCH_SECONDS if timeout is None else timeout
        # Callers that want the same block take turns, so the later ones find it in the store and fetch nothing.
        lock = self._locks.setdefault(cid, asyncio.Lock())
        try:
            async with asyncio.timeout(limit), lock:
                delay = FIRST_RETRY_SECONDS
                believes_refusal_at = time.monotonic() + REFUSAL_SECONDS
                while not (await to_store_thread(self._store.has, cid) or await self._search(cid)):
                    if cid in self._refused and time.monotonic() >= believes_refusal_at:
                        # Callers treat this like any missing block, since a hostile peer can refuse what others have.
                        raise ContentNotFoundError(
                            f"block {cid} was refused, and not found elsewhere: on a hosted network, data reaches "
                            "only the host, its sponsor and those who train on it",
                            remedy="ask its sponsor or the host for a copy",
                        )
                    # Longer with many connections, so that the rate of requests stays bounded.
                    await asyncio.sleep(delay * max(1, len(self._node.peers) / MAX_FALLBACK_PEERS))
                    delay = min(2 * delay, MAX_RETRY_SECONDS)
        except TimeoutError as error:
            raise ContentNotFoundError(
                f"block {cid} was not found",
                expected=f"a provider within {limit:g} s",
                remedy="check that a provider is online",
            ) from error

    async def candidates(self, cid: Cid, *, exhaustive: bool = True) -> AsyncIterator[Sequence[PeerId]]:
        """Yield groups of peers to ask for a block, the most promising group first.

        The groups are: the peers that had the block's parent, the other validators if this node is one, the providers
        in the DHT, and the remaining connected peers. If `exhaustive`, the last group has every connected peer, since
        an attacker's identities could fill any shorter list. Otherwise it is limited, and the validators get no group.
        """
        asked: set[PeerId] = set()

        def fresh(peers: Iterable[PeerId]) -> list[PeerId]:
            found = [p for p in dict.fromkeys(peers) if p not in asked and p not in self.banned]
            asked.update(found)
            return found

        parent_holders = fresh(self._parents.get(cid.digest, ()))
        if parent_holders:
            # A trainer reads a dataset block by block for hours, and must not wait each time for a holder that has
            # left or keeps silent. If all do, the peer that delivered last has probably taken their place.
            holders = sorted(self._rotated(parent_holders), key=lambda peer: peer in self._absent)
            successor = fresh(self._recent[:1]) if holders[0] in self._absent else []
            yield successor + holders
        if exhaustive and self._node.peer_id in self._node.partners:
            # A validator asks the other validators first. Anybody can prolong a lookup, or announce a file and stay
            # silent, and a file that misses a vote's deadline counts as withheld.
            partners = fresh(peer for peer in self._node.peers if peer in self._node.partners)
            if partners:
                yield self._rotated(partners)
        announced: list[PeerId] = []
        with contextlib.suppress(TimeoutError):  # Sybils can prolong a lookup
            async with asyncio.timeout(LOOKUP_SECONDS):
                announced = fresh(await self.providers(cid))
        if announced:
            yield self._rotated(announced)
        connected = self._node.peers
        fallback = fresh((*self._recent, *random.sample(connected, len(connected))))
        if fallback:
            yield fallback if exhaustive else fallback[:MAX_FALLBACK_PEERS]

    async def request_block(self, peer: PeerId, cid: Cid) -> bytes:
        """Request one block from one peer, and verify it.

        Raises:
            RemoteError: The peer lacks the block or is busy.
            PeerError: The peer did not respond in time, or sent a false block and is now banned.
        """
        promise = b"" if seals.campaign_of(self._store, cid) is None else _KEEPS_SEAL
        response = await self._node.request(peer, PROTOCOL, bytes(cid), promise, timeout=REQUEST_SECONDS)
        block = bytes(response.payload)
        if len(block) > MAX_BLOCK_BYTES or not await to_store_thread(cid.matches, block):
            log_refusal(log, "banning peer %s for sending an invalid block", peer)
            self.banned[peer] = None
            raise MalformedFrameError(f"peer {peer} sent {len(block)} bytes that are not block {cid}")
        return block

    async def require_possession(self, account: str, root: Cid) -> None:
        """On a hosted network, make the member with this `account` prove that it has every block of the DAG `root`.

        This keeps a member from naming somebody else's private data as its own. That this node could fetch the DAG
        proves nothing, since the network's host gets anybody's blocks. This node must have stored the DAG already. On a
        public network, and in client mode, nothing is checked.

        Raises:
            ContentNotFoundError: No machine of the member gave the proof within `FETCH_SECONDS`.
        """
        admission = self._node.admission
        if admission is None or self._node.client_mode:  # a guest, such as a verifier's, passes nothing on
            return
        nonce = secrets.token_bytes(NONCE_BYTES)
        started = time.monotonic()
        expected = await to_store_thread(self._digest, nonce, root)
        timeout = REQUEST_SECONDS + 10 * (time.monotonic() - started)  # the member's disk may be much slower
        deadline = time.monotonic() + FETCH_SECONDS
        while time.monotonic() < deadline:
            for peer in self._node.peers:
                member = admission.entry_of(peer)
                if member is None or member.account != account:
                    continue
                try:
                    proof = await self._node.request(peer, POSSESSION_PROTOCOL, nonce + bytes(root), timeout=timeout)
                    if proof.body == expected:
                        return
                except PeerError as error:
                    log.debug("no proof of %s from %s: %s", root, peer, error)
            await asyncio.sleep(HEDGE_SECONDS)
        raise ContentNotFoundError(f"{account} has not shown that it has {root}", remedy="keep its node online")

    def _digest(self, nonce: bytes, root: Cid) -> bytes:
        digest = hashlib.sha256(nonce)  # first, or a digest that was once computed could be extended
        for cid in self._store.walk(root):
            digest.update(self._store.get(cid))
        return digest.digest()

    # Fetching

    async def _search(self, cid: Cid) -> bool:
        """Ask each candidate once. Groups overlap, so that silent providers cannot use up the caller's timeout."""
        races: list[asyncio.Task[bool]] = []
        try:
            async for providers in self.candidates(cid):
                races.append(asyncio.create_task(self._fetch_from(providers, cid)))
                running = [race for race in races if not race.done() or race.result()]
                done, _ = await asyncio.wait(running, timeout=REQUEST_SECONDS / 3, return_when=asyncio.FIRST_COMPLETED)
                if any(race.result() for race in done):
                    return True
            for finished in asyncio.as_completed(races):
                if await finished:
                    return True
            return False
        finally:
            await cancel_all(races)

    def _rotated(self, peers: list[PeerId]) -> list[PeerId]:
        """Rotate the list on every call to spread load across providers."""
        start = next(self._rotation) % len(peers)
        return peers[start:] + peers[:start]

    async def _fetch_from(self, providers: Sequence[PeerId], cid: Cid) -> bool:
        """Ask one provider after another, without waiting for those that stall. Return whether the block is stored."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + REQUEST_SECONDS
        unasked = list(reversed(providers))
        requests: dict[asyncio.Task[bytes | None], PeerId] = {}
        progressing = False
        try:
            while unasked or requests:
                patient = progressing and clock() < deadline - REQUEST_SECONDS / 2
                if unasked and not patient:
                    peer = unasked.pop()
                    requests[asyncio.create_task(self._try_request(peer, cid))] = peer
                delay = HEDGE_SECONDS
                if unasked:  # however many providers are silent or trickle, the last one is asked by the deadline
                    delay = min(delay, (deadline - clock()) / (len(unasked) + 1))
                before = sum(map(self._node.bytes_received, requests.values()))
                done, _ = await asyncio.wait(requests, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
                received = sum(map(self._node.bytes_received, requests.values())) - before
                progressing = not done and received > MIN_PROGRESS * delay
                for task in done:
                    source = requests.pop(task)
                    block = task.result()
                    if block is not None:
                        await self._save(cid, block, source, providers)
                        return True
            return False
        finally:
            await cancel_all(requests)

    async def _try_request(self, peer: PeerId, cid: Cid) -> bytes | None:
        try:
            return await self.request_block(peer, cid)
        except PeerError as error:
            if self._node.admission and isinstance(error, RemoteError) and error.name == BlockRefusedError.__name__:
                self._refused[cid] = None
            log.debug("no block %s from %s: %s", cid, peer, error)
        except asyncio.CancelledError:  # another peer has delivered first
            self._absent[peer] = None
            raise
        except OSError, MemoryError:
            raise
        except Exception:  # one peer's input must not abort the requests to all others
            log.exception("unexpected failure of a block request to %s", peer)
        if peer not in self._node.peers:
            self._absent[peer] = None
        return None

    async def _save(self, cid: Cid, block: bytes, source: PeerId, providers: Sequence[PeerId]) -> None:
        """Store a block, and remember whom to ask for its children."""
        self._recent = list(dict.fromkeys([source, *self._recent]))[:MAX_FALLBACK_PEERS]
        # In a long list of candidates, most are mere connections that would delay every child block.
        holders = (source, *providers) if len(providers) <= MAX_FALLBACK_PEERS else (source,)
        for number, child in enumerate(await to_decoding_thread(probable_links, cid, block), 1):
            # Anybody can link to another's blocks, which must not displace the peers that really have them.
            earlier = self._parents.get(child, ())[:MAX_FALLBACK_PEERS]
            self._parents[child] = tuple(dict.fromkeys((*earlier, *holders)))
            if number % _LINKS_PER_TURN == 0:
                await asyncio.sleep(0)  # lets other tasks run
        await to_store_thread(self._store.put, cid, block)

    # Serving

    async def _serve(self, peer: PeerId, message: Message) -> Message:
        cid = Cid.from_bytes(message.body)
        try:
            size = await self._serving.run(peer, self._size_for, peer, cid, bytes(message.payload))
            await self._require_access(peer, cid)
            if self._node.is_stranger(peer):
                # Strangers first wait in a queue of their own, so that no number of them can crowd out the others.
                await self._node.stranger_uploads.acquire(peer, size)
            await self.uploads.acquire(peer, size)
            return Message(payload=await self._serving.run(peer, self._store.get, cid))
        except StorageError as error:  # its text would reveal the store's path
            raise BlockUnavailableError(f"block {cid} is not here") from error

    def _size_for(self, peer: PeerId, cid: Cid, promise: bytes) -> int:
        """Return the size of a stored block, unless it is sealed against a `peer` that makes this `promise`."""
        size, campaign = self._store.size(cid), seals.campaign_of(self._store, cid)
        if campaign is not None and not self.may_unseal(peer, campaign, promise == _KEEPS_SEAL):
            raise BlockUnavailableError(f"block {cid} is not here")
        return size

    async def _require_access(self, peer: PeerId, cid: Cid) -> None:
        admission = self._node.admission
        if admission is None:
            return
        member = admission.entry_of(peer)
        if member is not None and (member.is_host or member == admission.own_entry):
            return
        if self._node.client_mode:  # it does not know who may have the block, so it must not seem to refuse
            raise BlockUnavailableError(f"block {cid} is not served here")
        if member is None or not await self._serving.run(peer, self.allows, member.confirmed_account, cid):
            raise BlockRefusedError(f"block {cid} is not for this member")

    async def _prove_possession(self, peer: PeerId, message: Message) -> Message:
        member = self._node.admission and self._node.admission.entry_of(peer)
        if not (member and member.is_host):  # or a member could pass the host's challenge on to a real holder
            raise BlockRefusedError("only the host of a hosted network may ask for a proof of possession")
        nonce, root = message.body[:NONCE_BYTES], Cid.from_bytes(message.body[NONCE_BYTES:])
        try:
            return Message(await self._serving.run(peer, self._digest, nonce, root))
        except StorageError as error:
            raise BlockUnavailableError(f"{root} is not here in full") from error


def provider_key(cid: Cid) -> str:
    """Return the DHT key under which peers announce that they have the content `cid`.

    The key is a hash of the CID, because a DHT node that saw the CID itself could fetch the content.
    """
    return "provider/" + hashlib.sha256(bytes(cid)).hexdigest()


MAX_SOURCES = 16
REQUESTS_PER_SOURCE = 4
DISCOVERY_SECONDS = 2.0
STALL_POLL_SECONDS = 0.5
STALL_SECONDS = 15.0
LAST_BLOCKS_SECONDS = 3.0
"""The seconds without progress after which a download from many peers ends, once all its blocks have been requested.

This is shorter than STALL_SECONDS, so that one peer that never delivers its last blocks causes little delay. The caller
then fetches those blocks one by one.
"""
TURN_SECONDS = 10.0
"""The seconds after which a download stops using a peer, if it is already using the most peers (MAX_SOURCES).

That makes room for another peer, so slow peers cannot keep a fast one out.
"""
MAX_REFUSALS = 20
"""A download stops using a peer that is busy, or lacks the requested block, this many times in a row."""
PAUSE_SECONDS = 0.02
"""The seconds that a download waits after a peer was busy or lacked a block, for each such answer in a row."""


class _Download:
    """A queue of missing blocks, from which each source takes at its own speed."""

    def __init__(self, store: BlockStore, exchange: BlockExchange, root: Cid) -> None:
        self._store = store
        self._exchange = exchange
        self._root = root
        self._missing = asyncio.Queue[Cid]()
        self._sources: set[PeerId] = set()
        self._places = asyncio.Semaphore(MAX_SOURCES)
        self._last_progress = time.monotonic()

    async def run(self, leaves: Sequence[Cid]) -> None:
        # In the same order, all downloaders would lack the same blocks, and could not serve each other.
        for cid in random.sample(leaves, len(leaves)):
            self._missing.put_nowait(cid)
        try:
            await race(self._announce(), self._discover(), self._missing.join(), self._stalled())
        except ExceptionGroup as group:
            raise first_error(group) from group

    # Announcing a file before it is complete lets other downloaders find this node and the blocks that it has.
    async def _announce(self) -> None:
        try:
            await self._exchange.provide(self._root)
            await asyncio.Event().wait()
        finally:
            self._exchange.withdraw(self._root)

    async def _stalled(self) -> None:
        while True:
            await asyncio.sleep(STALL_POLL_SECONDS)
            patience = LAST_BLOCKS_SECONDS if self._missing.empty() else STALL_SECONDS
            if time.monotonic() - self._last_progress > patience:
                return

    async def _discover(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                async for peers in self._exchange.candidates(self._root, exhaustive=False):
                    for peer in set(peers) - self._sources:
                        self._sources.add(peer)
                        tasks.create_task(self._use_source(peer))
                await asyncio.sleep(DISCOVERY_SECONDS)

    async def _use_source(self, peer: PeerId) -> None:
        try:
            # Provider records outlive their peers, which must not take a place or hold up a block.
            await self._exchange.request_block(peer, self._root)
            async with self._places, asyncio.TaskGroup() as tasks:
                for _ in range(REQUESTS_PER_SOURCE):
                    tasks.create_task(self._take_blocks(peer))
        except* PeerError as errors:
            log.debug("peer %s is no source of %s: %s", peer, self._root, errors.exceptions[0])
        self._sources.remove(peer)

    async def _take_blocks(self, peer: PeerId) -> None:
        refusals = 0
        turn_ends = time.monotonic() + TURN_SECONDS
        while refusals < MAX_REFUSALS:
            if self._places.locked() and time.monotonic() > turn_ends:
                return
            try:
                await self._take_block(peer)
                refusals = 0
            except RemoteError:  # it is busy, or does not have this block yet
                refusals += 1
                await asyncio.sleep(refusals * PAUSE_SECONDS)

    async def _take_block(self, peer: PeerId) -> None:
        cid = await self._missing.get()
        try:
            block = await self._exchange.request_block(peer, cid)
            await to_store_thread(self._store.put, cid, block)
            self._last_progress = time.monotonic()
        except BaseException:
            self._missing.put_nowait(cid)
            raise
        finally:
            self._missing.task_done()
