"""The connections on which members reach a hosted chain; `chain.rpc.host_connection` is their other end.

They arrive at the port of the host's peer. A caller that is not admitted by its first message is disconnected, so an
outsider can make the host do no more than a handshake.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

import msgspec

from hydra_node.chain.embedded import jsonrpc
from hydra_node.chain.rpc import greeting
from hydra_node.chain.rpc.greeting import Application, Greeting, GreetingReply, Refusal
from hydra_node.chain.rpc.host_connection import MAX_IDLE_SECONDS
from hydra_node.hosting.member_api import BYTES_PER_SECOND, REQUEST_SECONDS, MemberBudget, Methods
from hydra_node.p2p.errors import HandshakeFailedError, NotAdmittedError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.handshake import TlsStream
from hydra_node.system import release
from hydra_node.system.logs import log_refusal

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 48
"""The most connections that one member may have to the hosted chain. A further one replaces the member's oldest."""
MAX_MEMBER_REQUESTS = 16
"""The most JSON-RPC requests that a hosted chain serves at once for all members together.

The limit leaves threads free for the requests of the validator and of the host itself.
"""
IDLE_SECONDS = 2 * MAX_IDLE_SECONDS
SEND_SECONDS = 600.0


@dataclass(slots=True)
class Caller:
    """The host's state for one member that is connected to the hosted chain, shared by all of the member's connections.

    Attributes:
        methods: The JSON-RPC methods that the member may call.
        budget: Its share of the host's time and disk. The host's own services have None, and do not wait for turns.
        heard_at: The monotonic time of its latest request.
        turn: Held while one of its requests runs.
        connections: The tasks that serve its connections.
    """

    methods: Methods
    budget: MemberBudget | None = None
    heard_at: float = -math.inf
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    connections: list[asyncio.Task[None]] = field(default_factory=list)


Admit = Callable[[bytes, Application | None], Refusal | None]
"""A callback that decides whether a caller may connect to a hosted chain. It returns None to admit, or else a refusal.

It takes the caller's public key and any application to join. A valid application makes the caller a member.
"""


class ChainEndpoint:
    """Authenticates members' connections to a hosted chain, and answers their JSON-RPC requests in turn.

    Args:
        admit: Decides whether the caller with a public key may connect.
        new_caller: Returns the methods and the budget of the admitted member with a public key.
    """

    def __init__(self, admit: Admit, new_caller: Callable[[bytes], Caller]) -> None:
        self.callers: dict[bytes, Caller] = {}
        self._admit = admit
        self._new_caller = new_caller
        self._tasks = TaskOwner()
        self._member_requests = asyncio.Semaphore(MAX_MEMBER_REQUESTS)

    async def authenticate(self, stream: TlsStream) -> None:
        """Read the first message of a new connection and, if it comes from a member, start serving its requests.

        Raises PeerError or OSError if the caller is refused.
        """
        try:
            hello = msgspec.json.decode(await _read(stream, greeting.MAX_GREETING_BYTES), type=Greeting)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, EOFError) as error:
            log_refusal(log, "refused a malformed greeting from %s", stream.host or "an unknown address")
            raise HandshakeFailedError("the greeting is malformed") from error
        key = Identity.from_seed(hello.secret).public_key
        refusal = self._admit(key, hello.application)
        _write(stream, msgspec.json.encode(GreetingReply(release.current(), refusal)))
        if refusal is not None:
            log_refusal(log, "refused a caller from %s: %s", stream.host, refusal)
            stream.writer.close()
            await stream.writer.wait_closed()
            raise NotAdmittedError(refusal)

        if key not in self.callers:
            self.callers[key] = self._new_caller(key)
        caller = self.callers[key]
        caller.connections = [task for task in caller.connections if not task.done()]
        if len(caller.connections) >= MAX_CONNECTIONS and caller.budget is not None:
            caller.connections.pop(0).cancel()
        serving = self._tasks.start(self._serve(stream, caller))
        serving.add_done_callback(lambda _: stream.abort())
        caller.connections.append(serving)

    def disconnect_all_but(self, keys: Collection[bytes]) -> None:
        """Close the chain connections of every caller whose public key is not in `keys`, as after a removal."""
        for key in self.callers.keys() - set(keys):
            for task in self.callers.pop(key).connections:
                task.cancel()

    async def close(self) -> None:
        """Close the connections of all members."""
        await self._tasks.close()

    async def _serve(self, stream: TlsStream, caller: Caller) -> None:
        try:
            while True:
                async with asyncio.timeout(IDLE_SECONDS):
                    request = await _read(stream, jsonrpc.MAX_BODY_BYTES)
                caller.heard_at = time.monotonic()
                if caller.budget is None:
                    response = await jsonrpc.respond(caller.methods, request)
                else:
                    response = await self._respond_in_turn(caller, caller.budget, request)
                    caller.budget.seconds.charge(len(response) / BYTES_PER_SECOND, time.monotonic())
                _write(stream, response)
                async with asyncio.timeout(SEND_SECONDS):
                    await stream.writer.drain()
        except (OSError, EOFError) as error:
            log.debug("a member's connection has ended: %r", error)

    async def _respond_in_turn(self, caller: Caller, budget: MemberBudget, request: bytes) -> bytes:
        """Answer one request of a member at a time, within its budget, so that a flood delays mainly itself."""
        async with caller.turn:
            budget.seconds.charge(REQUEST_SECONDS + len(request) / BYTES_PER_SECOND, time.monotonic())
            if delay := budget.seconds.delay(time.monotonic()):
                await asyncio.sleep(delay)
            async with self._member_requests:
                responding = asyncio.create_task(jsonrpc.respond(caller.methods, request))
                try:
                    return await asyncio.shield(responding)
                finally:
                    # A thread cannot be canceled. If its turn ended with its connection, reconnecting would start more.
                    await asyncio.wait([responding])


async def _read(stream: TlsStream, max_bytes: int) -> bytes:
    """Receive one message. Raises EOFError, also if it is too long, or OSError."""
    length = int.from_bytes(await stream.reader.readexactly(greeting.LENGTH_SIZE))
    if length > max_bytes:
        log_refusal(log, "refused a message from %s that exceeds %d bytes", stream.host, max_bytes)
        raise EOFError(f"a message has {length} bytes")
    return await stream.reader.readexactly(length)


def _write(stream: TlsStream, message: bytes) -> None:
    if stream.writer.is_closing():
        raise ConnectionResetError
    stream.writer.write(greeting.frame(message))
