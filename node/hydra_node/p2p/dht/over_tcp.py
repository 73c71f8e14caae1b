"""The DHT of a hosted network, whose requests travel on each peer's connection to the host.

A hosted network uses no UDP, on which anybody could ask for the members' addresses. Its host holds all records.
"""

import asyncio
import logging

from hydra_node.p2p.dht.messages import Address
from hydra_node.p2p.dht.rpc import REQUEST_SECONDS, DhtProtocol
from hydra_node.p2p.errors import PeerError, UnexpectedFrameError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.manager import Transport
from hydra_node.p2p.transport.rate_limit import THIS_MACHINE

log = logging.getLogger(__name__)

PROTOCOL = "dht/1"
MAX_REQUESTS = 64


class DhtOverTcp:
    """Client and server of `dht/1`, whose request and response each hold one datagram."""

    def __init__(self, dht: DhtProtocol, transport: Transport, tasks: TaskOwner) -> None:
        self._dht = dht
        self._transport = transport
        self._tasks = tasks
        self._requests = asyncio.Semaphore(MAX_REQUESTS)

    def send(self, host: PeerId, datagram: bytes, address: Address) -> None:
        """Send a request to the network's `host`, in the background."""
        if not self._requests.locked():
            self._tasks.start(self._ask_host(host, datagram, address))

    async def serve(self, sender: PeerId, message: Message) -> Message:
        """Answer a request. Raises PeerError."""
        host = self._transport.host_of(sender)
        # The host's own validator announces every file that it keeps, so it must not count as a member would.
        subnet = host if host in THIS_MACHINE else self._transport.owner_of(sender)
        if not subnet:  # the DHT's limits apply to members, so the sender must belong to one
            raise UnexpectedFrameError("only members may send DHT requests")
        return Message(self._dht.answer(message.body, subnet))

    async def _ask_host(self, host: PeerId, datagram: bytes, address: Address) -> None:
        async with self._requests:
            await self._transport.wait_connected(host, REQUEST_SECONDS)
            connection = self._transport.connection(host)
            if connection is None:
                return
            try:
                response = await connection.request(PROTOCOL, Message(datagram), REQUEST_SECONDS)
            except PeerError as error:
                log.debug("a DHT request to the host failed: %s", error)
                return
        self._dht.receive(response.body, address)
