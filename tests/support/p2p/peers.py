"""Shared p2p test helpers: nodes, peer subprocesses, polling and a raw TLS client."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.nat.reachability import DialBackResult
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import (
    Message,
)
from hydra_node.p2p.transport.handshake import Challenge, HandshakeResult, Proof, client_context, fingerprint, prove

TIMEOUT = 30.0


async def echo(peer: PeerId, message: Message) -> Message:
    return message


async def hang(peer: PeerId, message: Message) -> Message:
    await asyncio.Event().wait()
    return message


@contextlib.asynccontextmanager
async def peer(*known: PeerNode, **options: Any) -> AsyncIterator[PeerNode]:
    """Run a node that bootstraps from `known` and serves echo/1 and hang/1."""
    identity = options.pop("identity", None) or Identity.generate()
    start = [node.address for node in known if node.address is not None]
    async with PeerNode.start(identity, bootstrap=start, **options) as node:
        node.handle("echo/1", echo)
        node.handle("hang/1", hang)
        yield node


async def until(condition: Callable[[], bool | Awaitable[bool]]) -> None:
    """Wait until `condition()` is true, failing after TIMEOUT seconds."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            held = condition()
            if held if isinstance(held, bool) else await held:
                return
            await asyncio.sleep(0.01)


def address_of(node: PeerNode) -> PeerAddress:
    assert node.address is not None
    return node.address


@contextlib.asynccontextmanager
async def peer_process(*known: PeerNode) -> AsyncIterator[tuple[asyncio.subprocess.Process, PeerAddress]]:
    """Run a peer in a subprocess and kill it on exit."""
    script = Path(__file__).with_name("peer_process.py")
    process = await asyncio.create_subprocess_exec(
        sys.executable, str(script), *(str(node.address) for node in known), stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(TIMEOUT):
            line = await process.stdout.readline()
        yield process, PeerAddress.parse(line.decode().strip())
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


class RawClient:
    """A TLS client that can violate the peer protocol."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        tls = writer.get_extra_info("ssl_object")
        self.server = fingerprint(tls.getpeercert(binary_form=True))

    @classmethod
    async def dial(cls, node: PeerNode) -> RawClient:
        address = address_of(node)
        return cls(*await asyncio.open_connection(address.host, address.port, ssl=client_context()))

    def write(self, data: bytes) -> None:
        self._writer.write(data)

    def say(self, part: msgspec.Struct) -> None:
        data = msgspec.msgpack.encode(part)
        self.write(len(data).to_bytes(4) + data)

    def prove(self, identity: Identity, challenge: Challenge, incarnation: bytes = bytes(16)) -> Proof:
        return prove(identity, self.server, challenge.nonce, incarnation, [])

    async def challenge(self) -> Challenge:
        return msgspec.msgpack.decode(await self._body(), type=Challenge)

    async def result(self) -> HandshakeResult:
        return msgspec.msgpack.decode(await self._body(), type=HandshakeResult)

    async def closed(self) -> bool:
        """Wait for the server to close."""
        async with asyncio.timeout(TIMEOUT):
            try:
                while await self._reader.read(4096):
                    pass
            except ConnectionError:
                pass
        return True

    async def hang_up(self) -> None:
        self._writer.close()
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()

    async def _body(self) -> bytes:
        async with asyncio.timeout(TIMEOUT):
            return await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(4)))


async def request_dial_back(node: PeerNode, observer: PeerAddress) -> DialBackResult:
    """Ask `observer` to dial `node` back on its own port."""
    return await node.reachability.request_dial_back(observer, address_of(node).port)
