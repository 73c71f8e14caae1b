"""Delivers the all-reduce's outgoing messages, so that neither a slow peer nor a large message delays the others."""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.tensor.codec import Codec, Fp32
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.errors import PeerError, PeerUnreachableError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode

log = logging.getLogger(__name__)

MAX_QUEUED = 512
SEND_TIMEOUT_SECONDS = 60.0
MIN_BULK_BYTES = 256 * 1024
"""The smallest payload that is sent through the separate queue for large messages, so that it delays no heartbeat.

A vector's size is counted as float32 even if it is quantized. Quantization is used on slow links, on which the smaller
payload would delay heartbeats and votes just as long.
"""
MAX_CHUNKS = 8
"""The most chunks of a snapshot of the training state that may be queued for one peer.

They must all belong to the same snapshot, because a queued chunk keeps its whole snapshot in memory.
"""
RETRANSMIT_SECONDS = 2.0
"""The seconds after sending a vector slice during which it is not sent to the same peer again.

If the peer reports the slice as missing so soon, the slice is probably still in transit.
"""

_Key = tuple[object, ...]
"""Identifies duplicates. It starts with the type of the message, and is empty if duplicates are harmless."""


@dataclass(slots=True)
class _Lane:
    """One queue to one peer. `keys` holds the enqueue times of deduplicated messages.

    `newest` is the latest (view, height, attempt) of a queued part, which supersedes parts of earlier attempts. `step`
    is that of the latest queued shard.
    """

    queue: asyncio.Queue[msg.Message] = field(default_factory=lambda: asyncio.Queue(MAX_QUEUED))
    keys: dict[_Key, float] = field(default_factory=dict)
    sent_at: dict[_Key, float] = field(default_factory=dict)
    newest: tuple[int, int, int] = (0, 0, 0)
    step: int = 0

    def add(self, message: msg.Message, now: float) -> None:
        """Enqueue a message unless the queue is full or the message is pending or was just sent."""
        key = _key(message)
        if self.queue.full() or key in self.keys:
            return
        if now < self.sent_at.get(key, 0.0) + RETRANSMIT_SECONDS:
            return
        if isinstance(message, msg.Chunk) and self._exceeds_chunk_limit(message):
            return
        if key:
            self.keys[key] = now
        if isinstance(message, msg.ResultPart):
            self.newest = max(self.newest, (message.view, message.height, message.attempt))
        if isinstance(message, msg.Shard):
            self.step = message.commitment.step
        self.queue.put_nowait(message)

    def _exceeds_chunk_limit(self, chunk: msg.Chunk) -> bool:
        """Return whether a chunk must be dropped; the receiver will request it again."""
        steps = [key[1] for key in self.keys if key[0] is msg.Chunk]
        return len(steps) >= MAX_CHUNKS or any(step != chunk.step for step in steps)

    def is_outdated(self, message: msg.Message) -> bool:
        """Return whether a shard or part is superseded by one of a later step, attempt or sum in the queue."""
        if isinstance(message, msg.Shard):
            return message.commitment.step != self.step
        if not isinstance(message, msg.ResultPart):
            return False
        view, height, attempt = self.newest
        if message.view < view or (message.height == height and message.attempt < attempt):
            return True
        key = _key(message)
        sums_of_this_shard = [each for each in self.keys if each[:-1] == key[:-1]]
        return sums_of_this_shard[-1] != key

    def done(self, message: msg.Message) -> None:
        """Stop tracking a message that was sent or dropped."""
        self.keys.pop(_key(message), None)
        self.queue.task_done()

    def sent(self, message: msg.Message, now: float) -> None:
        """Record when a vector slice was sent."""
        if isinstance(message, msg.VectorMessage):
            self.sent_at = {key: at for key, at in self.sent_at.items() if now < at + RETRANSMIT_SECONDS}
            self.sent_at[_key(message)] = now

    def clear(self) -> None:
        while not self.queue.empty():
            self.done(self.queue.get_nowait())


class SendQueue:
    """Sends the all-reduce's messages in the background, with separate queues for each peer's small and large ones.

    Undeliverable messages are dropped, since the protocol retransmits. Duplicates of queued vectors and of catch-up
    responses are dropped too. Queued payloads are not copied.
    """

    def __init__(
        self,
        node: PeerNode,
        protocol: str,
        bulk: BulkTransport,
        tasks: asyncio.TaskGroup,
        *,
        codec: Codec,
        on_unreachable: Callable[[PeerId], None],
    ) -> None:
        self._node = node
        self._protocol = protocol
        self._bulk = bulk
        self._codec = codec
        self._tasks = tasks
        self._on_unreachable = on_unreachable
        self._lanes: dict[tuple[PeerId, bool], _Lane] = {}
        self._running: list[asyncio.Task[None]] = []
        self._done = asyncio.Event()
        self._shard_seconds = math.inf

    def send(self, peer: PeerId, message: msg.Message) -> None:
        """Queue a message for `peer` without blocking. It is dropped if the queue is full or already holds it."""
        large = _size(message) >= MIN_BULK_BYTES
        lane = self._lanes.get((peer, large))
        if lane is None:
            lane = self._lanes[peer, large] = _Lane()
            self._running.append(self._tasks.create_task(self._deliver(peer, lane, large)))
        lane.add(message, asyncio.get_running_loop().time())

    async def flush(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until all small messages, such as votes, have been sent or dropped."""
        try:
            async with asyncio.timeout(timeout):
                for lane in [lane for (_, large), lane in self._lanes.items() if not large]:
                    await lane.queue.join()
        except TimeoutError:
            log.debug("some control messages were not sent within %g s", timeout)

    def close(self) -> None:
        """Stop sending. Messages that are still queued are lost."""
        for task in self._running:
            task.cancel()

    async def _deliver(self, peer: PeerId, lane: _Lane, large: bool) -> None:
        while True:
            message = await lane.queue.get()
            try:
                if large and isinstance(message, msg.ResultPart):
                    await self._wait_for_shards()
                if not lane.is_outdated(message):
                    await self._send(peer, message, large)
                    now = asyncio.get_running_loop().time()
                    lane.sent(message, now)
                    if large and isinstance(message, msg.Shard):
                        self._shard_seconds = now - lane.keys[_key(message)]
            except PeerUnreachableError as error:
                log.debug("%s", error)
                lane.clear()
                self._on_unreachable(peer)
            except PeerError as error:
                log.debug("dropped a message to %s: %s", peer, error)
            finally:
                lane.done(message)
                self._done.set()

    async def _wait_for_shards(self) -> None:
        """Wait for this member's shards to be sent first: on a slow link, an owner missing one stalls the step.

        Stop waiting for a shard that takes twice as long as the previous one, since its receiver may be down.
        """
        lanes = list(self._lanes.values())
        ahead = [(lane, key, at) for lane in lanes for key, at in lane.keys.items() if key[0] is msg.Shard]
        while since := [at for lane, key, at in ahead if lane.keys.get(key) == at]:
            self._done.clear()
            try:
                async with asyncio.timeout_at(min(since) + 2 * self._shard_seconds):
                    await self._done.wait()
            except TimeoutError:
                return

    async def _send(self, peer: PeerId, message: msg.Message, large: bool) -> None:
        if large and not isinstance(self._codec, Fp32):
            body, payload = await asyncio.to_thread(msg.encode, message, self._codec)
        else:
            body, payload = msg.encode(message, self._codec)
        if large:
            await self._bulk.send(peer, body, *payload)
        else:
            await self._node.send(peer, self._protocol, body, b"".join(payload), SEND_TIMEOUT_SECONDS)


def _size(message: msg.Message) -> int:
    if isinstance(message, msg.VectorMessage):
        return message.payload.values.nbytes
    return sum(map(len, message.payload)) if isinstance(message, msg.BytesMessage) else 0


def _key(message: msg.Message) -> _Key:
    match message:
        case msg.Shard():
            return msg.Shard, message.commitment.signature, message.start, len(message.payload), message.relayed
        case msg.StagedResult():
            # Ignore the requesting attempt: on a slow link one transfer outlasts several attempts.
            return msg.StagedResult, message.height, message.view, message.record.attempt
        case msg.ResultPart():
            return msg.ResultPart, message.height, message.view, message.attempt, message.owner, message.spec_id
        case msg.Chunk():
            return msg.Chunk, message.step, message.start
        case msg.CommittedEntries():
            return (msg.CommittedEntries,)
        case _:
            return ()
