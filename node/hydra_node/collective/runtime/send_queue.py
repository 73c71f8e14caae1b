"""Messages on their way to each peer, in order, none of them waiting for another peer, nor a small one for a large."""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.tensor.codec import Codec, Fp32
from hydra_node.p2p.bulk.transport import Bulk
from hydra_node.p2p.errors import PeerError, PeerUnreachableError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.upload_scheduler import Uploads

log = logging.getLogger(__name__)

MAX_WAITING = 512
SEND_SECONDS = 60.0
LARGE = 256 * 1024
"""Payloads from so many bytes on have connections of their own."""
MAX_CHUNKS = 8
"""Chunks of a state that wait for one peer, all of one state: each of them keeps the whole of it in memory."""
AGAIN_SECONDS = 2.0
"""What has left for a peer is not sent to it again for so long: what it says it lacks is still on its way."""


@dataclass(slots=True)
class _Lane:
    """What is on its way to one peer; `keys` says since when, for the messages that are not to be there twice.

    `newest` is the latest view and attempt of a part: what earlier ones were to become is not wanted any more.
    """

    queue: asyncio.Queue[msg.Message] = field(default_factory=lambda: asyncio.Queue(MAX_WAITING))
    keys: dict[object, float] = field(default_factory=dict)
    left: dict[object, float] = field(default_factory=dict)
    newest: tuple[int, int, int] = (0, 0, 0)

    def add(self, message: msg.Message, now: float) -> None:
        """Queues a message, unless there is no room for it, or it is on its way or has just left."""
        key = _key(message)
        if self.queue.full() or key in self.keys:
            return
        if now < self.left.get(key, 0.0) + AGAIN_SECONDS:
            return
        if isinstance(message, msg.Chunk) and self._is_laden(message):
            return
        if key is not None:
            self.keys[key] = now
        if isinstance(message, msg.Part):
            self.newest = max(self.newest, (message.view, message.height, message.attempt))
        self.queue.put_nowait(message)

    def _is_laden(self, chunk: msg.Chunk) -> bool:
        """Whether there is no room for another chunk; it is asked for again."""
        steps = [key[1] for key in self.keys if isinstance(key, tuple) and key[0] is msg.Chunk]
        return len(steps) >= MAX_CHUNKS or any(step != chunk.step for step in steps)

    def is_outdated(self, message: msg.Message) -> bool:
        """Whether a part belongs to an attempt that was given up meanwhile, or its owner's new sum waits behind it."""
        if not isinstance(message, msg.Part):
            return False
        view, height, attempt = self.newest
        if message.view < view or (message.height == height and message.attempt < attempt):
            return True
        key = _part_key(message)
        return [each for each in self.keys if isinstance(each, tuple) and each[:-1] == key[:-1]][-1] != key

    def done(self, message: msg.Message) -> None:
        """Forgets a message that has left, or will not."""
        self.keys.pop(_key(message), None)

    def sent(self, message: msg.Message, now: float) -> None:
        """Remembers when a piece of a vector has left."""
        if isinstance(message, msg.Measured):
            self.left = {key: at for key, at in self.left.items() if now < at + AGAIN_SECONDS}
            self.left[_key(message)] = now

    def clear(self) -> None:
        """Forgets everything that waits."""
        while not self.queue.empty():
            self.done(self.queue.get_nowait())


class Outbox:
    """Two queues and two tasks a peer. What cannot be delivered is dropped: members say again what matters.

    A large message that is still waiting or under way to the same peer is not queued twice, nor a second answer to one
    that catches up. What waits takes no memory of its own: it is sent from where it lies. Large messages wait for their
    turn in `uploads`.
    """

    def __init__(
        self,
        node: PeerNode,
        protocol: str,
        bulk: Bulk,
        tasks: asyncio.TaskGroup,
        *,
        codec: Codec,
        on_unreachable: Callable[[PeerId], None],
        uploads: Uploads | None = None,
    ) -> None:
        self._node = node
        self._protocol = protocol
        self._bulk = bulk
        self._codec = codec
        self._tasks = tasks
        self._on_unreachable = on_unreachable
        self._uploads = uploads or Uploads()
        self._lanes: dict[tuple[PeerId, bool], _Lane] = {}
        self._running: list[asyncio.Task[None]] = []
        self._done = asyncio.Event()
        self._shard_seconds = math.inf

    def send(self, peer: PeerId, message: msg.Message) -> None:
        """Queues a message and returns at once."""
        large = _size(message) >= LARGE
        lane = self._lanes.get((peer, large))
        if lane is None:
            lane = self._lanes[peer, large] = _Lane()
            self._running.append(self._tasks.create_task(self._deliver(peer, lane, large)))
        lane.add(message, asyncio.get_running_loop().time())

    def close(self) -> None:
        """Stops delivering."""
        for task in self._running:
            task.cancel()

    async def _deliver(self, peer: PeerId, lane: _Lane, large: bool) -> None:
        while True:
            message = await lane.queue.get()
            try:
                if large and isinstance(message, msg.Part):
                    await self._after_shards()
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
                log.debug("a message to %s was lost: %s", peer, error)
            finally:
                lane.done(message)
                self._done.set()

    async def _after_shards(self) -> None:
        """Lets this member's own contribution go first: on a slow link, an owner that lacks it keeps everybody waiting.

        But not for one that takes twice as long as another's share of it did: that peer may be gone.
        """
        lanes = list(self._lanes.values())
        ahead = [(lane, key, at) for lane in lanes for key, at in lane.keys.items() if _is_shard(key)]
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
            await self._uploads.turn(peer, sum(map(len, payload)))
            await self._bulk.send(peer, body, *payload)
        else:
            await self._node.send(peer, self._protocol, body, b"".join(payload), SEND_SECONDS)


def _size(message: msg.Message) -> int:
    if isinstance(message, msg.Measured):
        return message.payload.numbers.nbytes
    return sum(map(len, message.payload)) if isinstance(message, msg.Packed) else 0


def _is_shard(key: object) -> bool:
    return isinstance(key, tuple) and key[0] is msg.Shard


def _part_key(part: msg.Part) -> tuple[object, ...]:
    return msg.Part, part.height, part.view, part.attempt, part.owner, part.recipe


def _key(message: msg.Message) -> object:
    """What tells a large message from the others; None for a small one."""
    match message:
        case msg.Shard():
            return msg.Shard, message.binding.signature, message.start
        case msg.Value():
            # one result, whichever attempt it is asked for in: on a slow link it outlasts several
            return msg.Value, message.height, message.view, message.record.attempt
        case msg.Part():
            return _part_key(message)
        case msg.Chunk():
            return msg.Chunk, message.step, message.start
        case msg.Committed():
            return msg.Committed
        case _:
            return None
