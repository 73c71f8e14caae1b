"""Questions and answers between DHT nodes, over UDP."""

import asyncio
import logging
import secrets
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

import msgspec
from kademlia.node import Node

from hydra_node.p2p.dht.lookup_state import Contact
from hydra_node.p2p.dht.messages import (
    MAX_DATAGRAM,
    UNLISTED,
    Answer,
    Datagram,
    Find,
    Ping,
    Question,
    Retry,
    Signed,
    Store,
    decode,
    encode,
    node_id_of,
    open_answer,
    sign,
)
from hydra_node.p2p.dht.record_store import RecordStorage
from hydra_node.p2p.dht.records import Record
from hydra_node.p2p.dht.records import decode as decode_record
from hydra_node.p2p.dht.records import encode as encode_record
from hydra_node.p2p.dht.routing_table import Address, Table
from hydra_node.p2p.dualstack import is_one_host, mapped, plain, reaches
from hydra_node.p2p.errors import InvalidDatagramError, InvalidRecordError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.rate_limit import Cookies, RateLimit, network_of

log = logging.getLogger(__name__)

RECORDS_BUDGET = 6144
MAX_ASKED = 1024
TRIES = 3
"""How often a question is sent before its node counts as gone: single datagrams are lost all the time."""
MAX_REMEMBERED = 4096


@dataclass(slots=True)
class _Asked:
    question: Question
    address: Address
    answer: asyncio.Future[Answer | None]
    repeated: bool = False


class DhtProtocol(asyncio.DatagramProtocol):
    """One node's side of the datagrams. `clock` gives Unix time; `wait` is the deadline of an answer in seconds."""

    def __init__(
        self, identity: Identity, storage: RecordStorage, clock: Callable[[], float], *, wait: float, silence: float
    ) -> None:
        self.node_id = node_id_of(identity.peer_id)
        self.listed = True
        """Whether others may keep this node in their tables: false for one that they could not reach."""
        self._identity = identity
        self._storage = storage
        self._clock = clock
        self._wait = wait
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.DatagramTransport | None = None
        self._bound = ""
        self._asked: dict[bytes, _Asked] = {}
        self._due: deque[tuple[float, bytes, int]] = deque()
        self._cookies = Cookies()
        self._given: OrderedDict[Address, bytes] = OrderedDict()
        self._proven: OrderedDict[Address, bytes] = OrderedDict()
        self._limit = RateLimit()
        self.table = Table(self.node_id, self, self._loop.time, silence)
        self.on_contact: Callable[[Contact], None] = lambda contact: None

    # asking

    async def ping(self, address: Address) -> Contact | None:
        """Who answers at an address, or None."""
        answer = await self._ask(Ping(self._tag(), self._sender()), address)
        return Contact(answer.sender, *address) if answer else None

    async def call_ping(self, node: Node) -> None:
        """What the routing table calls when a bucket is full, to see whether its oldest node is still there."""
        await self.ping((node.ip, node.port))

    async def store(self, contact: Contact, record: Record) -> Answer | None:
        """Whether the node keeps the record, and whom it knows near it; None as from `find`."""
        address = (contact.host, contact.port)
        question = Store(
            self._tag(), self._sender(), encode_record(record), nodes=True, cookie=self._given.get(address, b"")
        )
        return self._from(contact, await self._ask(question, address))

    async def find(self, contact: Contact, target: bytes, *, records: bool, after: str = "") -> Answer | None:
        """What the node knows and holds near `target`; None if it does not answer or another one does."""
        address = (contact.host, contact.port)
        question = Find(self._tag(), self._sender(), target, records, after, self._given.get(address, b""))
        return self._from(contact, await self._ask(question, address))

    def contacts_of(self, answer: Answer) -> list[Contact]:
        """The nodes an answer names, as far as these are hosts that this node's socket can send to."""
        return [each for each in answer.nodes if is_one_host(each.host) and reaches(self._bound, each.host)]

    def has_heard(self, contact: Contact) -> bool:
        """Whether this very node has answered from its address before."""
        return self._proven.get((contact.host, contact.port)) == contact.node_id

    def hand_over(self, contact: Contact, records: list[Record]) -> None:
        """Send records to a node without waiting for its answers."""
        for record in records:
            question = Store(self._tag(), self._sender(), encode_record(record), prove=False)
            self._send(question, (contact.host, contact.port))

    # what asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)
        self._bound = transport.get_extra_info("sockname", ("", 0))[0]
        if hasattr(transport, "max_size"):
            # asyncio makes a buffer of this size for each datagram: 256 KiB, which takes longer than all the rest
            transport.max_size = MAX_DATAGRAM + 1

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        address = (plain(addr[0]), addr[1])
        try:
            message = decode(data)
            if isinstance(message, Signed):
                answer = open_answer(message, self._asked)
                _remember(self._proven, address, answer.sender)
                self._answered(answer, address)
            elif isinstance(message, Answer):
                if self._proven.get(address) == message.sender:
                    self._answered(message, address)
            elif isinstance(message, Retry):
                self._repeat(message, address)
            elif message.sender != self.node_id:
                self._serve(message, address)
        except InvalidDatagramError as error:
            log.debug("a datagram from %s port %d is ignored: %s", *address, error)

    def error_received(self, exc: Exception) -> None:
        log.debug("a datagram could not be delivered: %s", exc)

    # questions of ours

    def _tag(self) -> bytes:
        return secrets.token_bytes(8)

    def _sender(self) -> bytes:
        return self.node_id if self.listed else UNLISTED

    def _from(self, contact: Contact, answer: Answer | None) -> Answer | None:
        return answer if answer is not None and answer.sender == contact.node_id else None

    def _send(self, message: Datagram, address: Address) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.sendto(encode(message), (mapped(self._bound, address[0]), address[1]))

    def _ask(self, question: Question, address: Address) -> asyncio.Future[Answer | None]:
        """Send a question, TRIES times if need be; None if no answer comes, and then the node leaves the table.

        It leaves the table also when the caller lost patience before.
        """
        if address in self._proven:
            question = msgspec.structs.replace(question, prove=False)
        answer: asyncio.Future[Answer | None] = self._loop.create_future()
        self._asked[question.tag] = _Asked(question, address, answer)
        self._try(question.tag, TRIES)
        return answer

    def _try(self, tag: bytes, left: int) -> None:
        asked = self._asked.get(tag)
        if asked is None:
            return
        if left:
            self._send(asked.question, asked.address)
            due = self._loop.time() + self._wait / TRIES
            self._due.append((due, tag, left - 1))
            if len(self._due) == 1:
                self._loop.call_at(due, self._try_again)
            return
        del self._asked[tag]
        if not asked.answer.done():
            asked.answer.set_result(None)
        self._proven.pop(asked.address, None)
        self.table.forget(asked.address)

    def _try_again(self) -> None:
        """Send what is due once more. All questions wait equally long, so that one timer serves them all."""
        now = self._loop.time()
        due = [each for each in self._due if each[0] <= now]
        for _ in due:
            self._due.popleft()
        if self._due:
            self._loop.call_at(self._due[0][0], self._try_again)
        for _, tag, left in due:
            self._try(tag, left)

    def _answered(self, answer: Answer, address: Address) -> None:
        asked = self._asked.get(answer.tag)
        if asked is None or asked.address != address:
            return
        del self._asked[answer.tag]
        if not asked.answer.done():
            asked.answer.set_result(answer)
        contact = Contact(answer.sender, *address)
        if self.table.heard(contact):
            self.on_contact(contact)

    def _repeat(self, retry: Retry, address: Address) -> None:
        """Ask once more, with the cookie that the other side wants to see."""
        asked = self._asked.get(retry.tag)
        if asked is None or asked.address != address or asked.repeated or isinstance(asked.question, Ping):
            return
        asked.repeated = True
        _remember(self._given, address, retry.cookie)
        asked.question = msgspec.structs.replace(asked.question, cookie=retry.cookie)
        self._send(asked.question, address)

    # questions of others

    def _serve(self, question: Question, address: Address) -> None:
        now = self._loop.time()
        if not self._limit.admits(address[0], now):
            raise InvalidDatagramError("more questions from one network than are answered")
        match question:
            case Find(cookie=cookie) | Store(nodes=True, cookie=cookie) if not self._cookies.holds(
                cookie, *address, now
            ):
                self._send(Retry(question.tag, self._cookies.make(*address, now)), address)
                return
        answer = self._answer(question, network_of(address[0]))
        self._send(sign(self._identity, answer) if question.prove else answer, address)
        if question.sender != UNLISTED:
            self._meet(question.sender, address)

    def _answer(self, question: Question, network: str) -> Answer:
        if isinstance(question, Store):
            return self._keep(question, network)
        if isinstance(question, Find):
            records, more = self._piece(question) if question.records else ([], False)
            return Answer(question.tag, self.node_id, nodes=self._near(question.target), records=records, more=more)
        return Answer(question.tag, self.node_id)

    def _near(self, target: bytes) -> list[Contact]:
        return self.table.awake(self.table.near(target))

    def _keep(self, question: Store, network: str) -> Answer:
        try:
            record = decode_record(question.record)
            location = record.location
            stored = self._storage.put(location, record, self._clock(), network)
        except InvalidRecordError as error:
            log.debug("a record is not kept: %s", error)
            return Answer(question.tag, self.node_id)
        return Answer(question.tag, self.node_id, stored=stored, nodes=self._near(location) if question.nodes else [])

    def _piece(self, question: Find) -> tuple[list[bytes], bool]:
        """As many records, by publisher, as fit one datagram, and whether there are more."""
        piece: list[bytes] = []
        size = 0
        for record in self._storage.get(question.target, self._clock()):
            if record.publisher <= question.after:
                continue
            data = encode_record(record)
            if piece and size + len(data) > RECORDS_BUDGET:
                return piece, True
            piece.append(data)
            size += len(data)
        return piece, False

    def _meet(self, node_id: bytes, address: Address) -> None:
        """A question came from a node: if it is not known at that address, see whether it answers there."""
        if self.table.greeted(Contact(node_id, *address)) or len(self._asked) > MAX_ASKED:
            return
        if not any(asked.address == address for asked in self._asked.values()):
            self._ask(Ping(self._tag(), self._sender()), address)


def _remember(notes: OrderedDict[Address, bytes], address: Address, note: bytes) -> None:
    """Keep a note of an address, and of the newest MAX_REMEMBERED only."""
    notes[address] = note
    notes.move_to_end(address)
    while len(notes) > MAX_REMEMBERED:
        notes.popitem(last=False)
