"""Kademlia's routing table, and its RPC over UDP.

The table is that of the `kademlia` package, with limits against eclipse attacks. A node is added only after proving its
key and address. Each address holds one node, and each subnet at most two per bucket and ten in total, so an attacker
who rents a subnet cannot surround a key or a node.
"""

import asyncio
import logging
import math
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

import msgspec
from cachetools import FIFOCache, TTLCache
from kademlia.node import Node
from kademlia.routing import KBucket
from kademlia.routing import RoutingTable as KBucketTable

from hydra_node.p2p.address import can_reach, is_public, is_unicast_ip, map_ipv4, unmap_ipv4
from hydra_node.p2p.dht import messages
from hydra_node.p2p.dht.messages import (
    Address,
    Contact,
    FindRequest,
    Ping,
    Request,
    Response,
    Retry,
    Signed,
    StoreRequest,
)
from hydra_node.p2p.dht.records import Record, RecordStore
from hydra_node.p2p.dht.records import decode as decode_record
from hydra_node.p2p.dht.records import encode as encode_record
from hydra_node.p2p.errors import InvalidDatagramError, InvalidDhtRecordError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.rate_limit import THIS_MACHINE, Cookies, RateLimit, subnet_of

log = logging.getLogger(__name__)


K = 16
"""Kademlia's k: the most nodes in one bucket of the routing table, which covers one range of node IDs."""
MAX_IN_BUCKET = 2
MAX_IN_TABLE = 10
COOLDOWN_SECONDS = 10.0
MAX_SUSPECTS = 4096


class RoutingTable:
    """Kademlia's routing table: the DHT nodes that this node knows, and the addresses that recently did not respond.

    Args:
        node_id: This node's 20-byte ID.
        pinger: Its method `call_ping(node)` probes the oldest node of a full bucket.
        now: Returns the time in seconds.
    """

    def __init__(self, node_id: bytes, pinger: object, now: Callable[[], float]) -> None:
        self._routing = KBucketTable(pinger, K, Node(node_id))
        self._contacts: dict[Address, Contact] = {}
        self._by_id: dict[int, Contact] = {}
        self._suspects = TTLCache[Address, None](MAX_SUSPECTS, COOLDOWN_SECONDS, now)

    def contacts(self) -> list[Contact]:
        return list(self._contacts.values())

    def near(self, target: bytes, count: int = K) -> list[Contact]:
        """Return the known nodes closest to `target`, closest first."""
        target_id = int.from_bytes(target)
        distances = sorted([node_id ^ target_id for node_id in self._by_id])
        return [self._by_id[distance ^ target_id] for distance in distances[:count]]

    def covers(self, target: bytes, count: int) -> bool:
        """Return whether the table probably holds the `count` nodes of the whole network that are closest to `target`.

        That is so if the target's bucket is not full, since no node has then been left out for lack of room.
        """
        return len(self._contacts) >= count and len(self._bucket(Node(target)).nodes) < K

    def at(self, address: Address) -> Contact | None:
        """Return the known node at an IP address and port, or None."""
        return self._contacts.get(address)

    def touch(self, contact: Contact) -> bool:
        """Return whether the table already has this node at this address.

        If so, it no longer counts as unresponsive.
        """
        bucket = self._bucket(Node(contact.node_id))
        known = bucket.nodes.get(contact.node_id) or bucket.replacement_nodes.get(contact.node_id)
        if known is None or (known.ip, known.port) != contact.address:
            return False
        self._suspects.pop(contact.address, None)
        return True

    def add(self, contact: Contact) -> bool:
        """Add a DHT node that has just responded, unless the table already has too many nodes of its subnet.

        Return True if the node is new to the table, and False if it was known, also at another address, or is refused.
        """
        self._suspects.pop(contact.address, None)
        if self.touch(contact):
            return False
        node = Node(contact.node_id, *contact.address)
        moved = node.id in self._bucket(node).nodes
        self._vacate(contact.address)
        if not moved and not self._has_room(node):
            return False
        self._routing.add_contact(node)
        self._reindex()
        return not moved

    def remove(self, address: Address) -> None:
        """Remove the node at an address that does not respond, and exclude the address from lookups for a while."""
        self.suspect(address)
        self._vacate(address)

    def suspect(self, address: Address) -> None:
        """Exclude an address from lookups until it responds or the cooldown ends."""
        self._suspects[address] = None

    def responsive(self, contacts: list[Contact]) -> list[Contact]:
        """Return the given contacts, without those whose addresses have recently failed to respond."""
        return [contact for contact in contacts if contact.address not in self._suspects]

    def _bucket(self, node: Node) -> KBucket:
        return self._routing.buckets[self._routing.get_bucket_for(node)]

    def _has_room(self, node: Node) -> bool:
        subnet = subnet_of(node.ip)
        if subnet in THIS_MACHINE:
            return True
        bucket = self._bucket(node)
        here = [*bucket.nodes.values(), *bucket.replacement_nodes.values()]
        return (
            sum(subnet_of(other.ip) == subnet for other in here) < MAX_IN_BUCKET
            and sum(subnet_of(other.host) == subnet for other in self._contacts.values()) < MAX_IN_TABLE
        )

    def _vacate(self, address: Address) -> None:
        if address in self._contacts:
            self._routing.remove_contact(Node(self._contacts[address].node_id))
            self._reindex()

    def _reindex(self) -> None:
        """Rebuild the indexes from the k-buckets, which may have promoted nodes from their replacement caches."""
        nodes = (node for bucket in self._routing.buckets for node in bucket.nodes.values())
        self._contacts = {(node.ip, node.port): Contact(node.id, node.ip, node.port) for node in nodes}
        self._by_id = {int.from_bytes(contact.node_id): contact for contact in self._contacts.values()}


RECORDS_BUDGET = 6144
"""The most bytes of records in one response, which leaves room for its contacts and its signature."""
REQUEST_SECONDS = 2.0
MAX_PENDING = 1024
MAX_ATTEMPTS = 3
"""How often a DHT request is sent before the silent node is removed from the routing table. UDP often loses one."""
MAX_CACHED = 4096
_UNPROVEN = "unproven"
"""The one subnet of all records that come without a cookie. A forger could otherwise claim a new subnet for each."""
SILENCE_SECONDS = 60.0
"""The seconds without a datagram from the internet after which UDP may be blocked. An idle node asks twice as often."""


@dataclass(slots=True)
class _PendingRequest:
    request: Request
    address: Address
    response: asyncio.Future[Response | None]
    repeated: bool = False


class DhtProtocol(asyncio.DatagramProtocol):
    """Sends single requests to other DHT nodes and answers theirs, and updates the routing table as they respond.

    Args:
        identity: Signs this node's responses.
        storage: The records that this node holds for others.
        clock: Returns the Unix time.
    """

    def __init__(self, identity: Identity, storage: RecordStore, clock: Callable[[], float]) -> None:
        self.node_id = messages.node_id_of(identity.peer_id)
        self.server_mode = True
        """Whether peers may add this node to their routing tables. False for an unreachable node."""
        self._identity = identity
        self._storage = storage
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.DatagramTransport | None = None
        self._bound = ""
        self._pending: dict[bytes, _PendingRequest] = {}
        self._cookies = Cookies()
        self._remote_cookies = FIFOCache[Address, bytes](MAX_CACHED)
        self._verified = FIFOCache[Address, bytes](MAX_CACHED)
        self._limit = RateLimit()
        self.table = RoutingTable(self.node_id, self, self._loop.time)
        self.on_contact: Callable[[Contact], None] = lambda contact: None
        self.send_over_tcp: Callable[[bytes, Address, bool], None] = lambda datagram, address, is_repeat: None
        """Sends an encoded request to an address over TCP. Its last argument tells whether this is a retransmission."""
        self.uses_udp = True
        """False on a hosted network, where no UDP socket is opened and all requests go to `send_over_tcp`."""
        self._last_heard = -math.inf

    @property
    def hears_udp(self) -> bool:
        """Whether a UDP datagram has arrived from a public IP address within the last `SILENCE_SECONDS`."""
        return self._loop.time() - self._last_heard < SILENCE_SECONDS

    async def ping(self, address: Address) -> Contact | None:
        """Ask whether a DHT node listens at an IP address and port. Return that node, or None if none responds."""
        response = await self._request(Ping(self._tag(), self._sender()), address)
        return Contact(response.sender, *address) if response else None

    async def call_ping(self, node: Node) -> None:
        """Probe the oldest node of a full bucket. Called by the `kademlia` routing table."""
        await self.ping((node.ip, node.port))

    async def store(self, contact: Contact, record: Record) -> Response | None:
        """Ask a node to store a record, and to list the nodes closest to its key.

        Return None if it does not respond.
        """
        # Records are large: verify the address first, or a fake contact could direct them at a victim.
        verified = self._verified.get(contact.address) == contact.node_id
        if not verified and await self.find(contact, record.location, records=False) is None:
            return None
        return await self._ask(contact, StoreRequest(self._tag(), self._sender(), encode_record(record), nodes=True))

    async def find(self, contact: Contact, target: bytes, *, records: bool, after: str = "") -> Response | None:
        """Ask a node for the nodes closest to `target` and, with `records`, for a page of the records stored there.

        The page begins after the publisher `after`. The result is None on a timeout, or if a different node responds.
        """
        return await self._ask(contact, FindRequest(self._tag(), self._sender(), target, records, after))

    async def _ask(self, contact: Contact, request: FindRequest | StoreRequest) -> Response | None:
        cookie = self._remote_cookies.get(contact.address, b"")
        response = await self._request(msgspec.structs.replace(request, cookie=cookie), contact.address)
        return response if response is not None and response.sender == contact.node_id else None

    def contacts_of(self, response: Response) -> list[Contact]:
        """Return the contacts in a response whose addresses are unicast and reachable from this socket."""
        return [each for each in response.nodes if is_unicast_ip(each.host) and can_reach(self._bound, each.host)]

    def replicate(self, contact: Contact, records: list[Record]) -> None:
        """Send records to a node without waiting for responses."""
        cookie = self._remote_cookies.get(contact.address, b"")
        for record in records:
            request = StoreRequest(self._tag(), self._sender(), encode_record(record), cookie=cookie, prove=False)
            self._send_request(request, contact.address, is_repeat=False)

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)
        self._bound = transport.get_extra_info("sockname", ("", 0))[0]
        if hasattr(transport, "max_size"):
            # By default asyncio allocates 256 KiB per datagram, which dominates the processing time.
            transport.max_size = messages.MAX_DATAGRAM + 1

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        address = (unmap_ipv4(addr[0]), addr[1])
        if is_public(address[0]):
            self._last_heard = self._loop.time()
        self.receive(data, address)

    def receive(self, data: bytes, address: Address) -> None:
        """Handle a datagram that has arrived over UDP or TCP."""
        try:
            message = messages.decode(data)
            if isinstance(message, Signed):
                response = messages.verify_response(message, self._pending)
                self._verified[address] = response.sender
                self._on_response(response, address)
            elif isinstance(message, Response):
                if self._verified.get(address) == message.sender:
                    self._on_response(message, address)
            elif isinstance(message, Retry):
                self._on_retry(message, address)
            elif message.sender != self.node_id:
                self._serve(message, address)
        except InvalidDatagramError as error:
            log.debug("dropping datagram from %s port %d: %s", *address, error)

    def error_received(self, exc: Exception) -> None:
        log.debug("a datagram could not be delivered: %s", exc)

    # Outbound requests

    def _tag(self) -> bytes:
        return secrets.token_bytes(8)

    def _sender(self) -> bytes:
        return self.node_id if self.server_mode else messages.CLIENT_ID

    def _send(self, message: messages.Datagram, address: Address) -> None:
        if self._transport is not None and not self._transport.is_closing():
            data = messages.encode(message)
            try:
                self._transport.sendto(data, (map_ipv4(self._bound, address[0]), address[1]))
            except ValueError as error:  # uvloop's answer to an address of the other IP version
                self.error_received(error)

    def _send_request(self, request: Request, address: Address, *, is_repeat: bool) -> None:
        if not self.uses_udp:
            self.send_over_tcp(messages.encode(request), address, is_repeat)
        if self._transport is None or self._transport.is_closing():
            return  # the timer of a retransmission can outlive the node
        self._send(request, address)
        # Only to public hosts, because any node can list a contact inside this node's network.
        if not self.hears_udp and is_public(address[0]):
            self.send_over_tcp(messages.encode(request), address, is_repeat)

    def _request(self, request: Request, address: Address) -> asyncio.Future[Response | None]:
        """Send a request up to MAX_ATTEMPTS times, resolving to None on timeout.

        A timeout evicts the node from the routing table, even if the caller has stopped waiting.
        """
        if address in self._verified:
            request = msgspec.structs.replace(request, prove=False)
        response: asyncio.Future[Response | None] = self._loop.create_future()
        self._pending[request.tag] = _PendingRequest(request, address, response)
        self._transmit(request.tag, MAX_ATTEMPTS)
        return response

    def _transmit(self, tag: bytes, left: int) -> None:
        pending = self._pending.get(tag)
        if pending is None:
            return
        if left:
            self._send_request(pending.request, pending.address, is_repeat=left < MAX_ATTEMPTS)
            self._loop.call_later(REQUEST_SECONDS / MAX_ATTEMPTS, self._transmit, tag, left - 1)
            return
        del self._pending[tag]
        if not pending.response.done():
            pending.response.set_result(None)
        self._verified.pop(pending.address, None)
        self.table.remove(pending.address)

    def _on_response(self, response: Response, address: Address) -> None:
        pending = self._pending.get(response.tag)
        if pending is None or pending.address != address:
            return
        del self._pending[response.tag]
        if not pending.response.done():
            pending.response.set_result(response)
        contact = Contact(response.sender, *address)
        if self.table.add(contact):
            self.on_contact(contact)

    def _on_retry(self, retry: Retry, address: Address) -> None:
        """Resend a request once, with the cookie that the remote node demands."""
        pending = self._pending.get(retry.tag)
        if pending is None or pending.address != address or pending.repeated or isinstance(pending.request, Ping):
            return
        pending.repeated = True
        self._remote_cookies[address] = retry.cookie
        pending.request = msgspec.structs.replace(pending.request, cookie=retry.cookie)
        self._send(pending.request, address)

    # Inbound requests

    def answer(self, data: bytes, subnet: str) -> bytes:
        """Return the encoded response to a DHT request that came over TCP, and count it against the limits of `subnet`.

        Such a request needs no cookie, since TCP has proved its source. Raises InvalidDatagramError.
        """
        request = messages.decode(data)
        if not isinstance(request, Request):
            raise InvalidDatagramError("not a DHT request")
        if not self._limit.allow(subnet, self._loop.time()):
            raise InvalidDatagramError("subnet rate limit exceeded")
        response = self._respond(request, subnet)
        return messages.encode(messages.sign(self._identity, response) if request.prove else response)

    def _serve(self, request: Request, address: Address) -> None:
        now = self._loop.time()
        subnet = subnet_of(address[0])
        if not self._limit.allow(subnet, now):
            raise InvalidDatagramError("subnet rate limit exceeded")
        if not isinstance(request, Ping) and not self._cookies.verify(request.cookie, *address, now):
            if isinstance(request, FindRequest) or request.nodes:
                # The response would be far larger than the request, so a forged source would turn it into an attack.
                self._send(Retry(request.tag, self._cookies.make(*address, now)), address)
                return
            subnet = _UNPROVEN
        response = self._respond(request, subnet)
        self._send(messages.sign(self._identity, response) if request.prove else response, address)
        if request.sender != messages.CLIENT_ID:
            self._verify_requester(request.sender, address)
        elif isinstance(request, FindRequest) and self.table.at(address):
            # The node has found that it is behind NAT, where it answers only those it has asked. Listing it would
            # stall the lookups of all others. The cookie shows that the request is not forged.
            self.table.remove(address)

    def _respond(self, request: Request, subnet: str) -> Response:
        if isinstance(request, StoreRequest):
            try:
                record = decode_record(request.record)
                stored = self._storage.put(record.location, record, self._clock(), subnet)
                nodes = self._near(record.location) if request.nodes else []
                return Response(request.tag, self.node_id, stored=stored, nodes=nodes)
            except InvalidDhtRecordError as error:
                log.debug("rejecting record: %s", error)
        if isinstance(request, FindRequest):
            records, more = self._page(request) if request.records else ([], False)
            self._limit.charge(subnet, sum(map(len, records)))  # anybody can store large ones, and ask for them
            return Response(request.tag, self.node_id, nodes=self._near(request.target), records=records, more=more)
        return Response(request.tag, self.node_id)

    def _near(self, target: bytes) -> list[Contact]:
        return self.table.responsive(self.table.near(target))

    def _page(self, request: FindRequest) -> tuple[list[bytes], bool]:
        """Return the records that fit in one datagram, ordered by publisher, and whether more remain."""
        page: list[bytes] = []
        size = 0
        for record in self._storage.get(request.target, self._clock()):
            if record.publisher <= request.after:
                continue
            data = encode_record(record)
            if page and size + len(data) > RECORDS_BUDGET:
                return page, True
            page.append(data)
            size += len(data)
        return page, False

    def _verify_requester(self, node_id: bytes, address: Address) -> None:
        """Ping a requester that is not yet known at its address, so that it can enter the routing table."""
        if self.table.touch(Contact(node_id, *address)) or len(self._pending) > MAX_PENDING:
            return
        if not any(pending.address == address for pending in self._pending.values()):
            self._request(Ping(self._tag(), self._sender()), address)
