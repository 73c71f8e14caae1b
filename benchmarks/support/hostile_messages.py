"""The cases of `benchmarks.decoding` for what arrives on a socket.

The sender runs in the measured process, with bytes that were built before, so its system calls count too. It connects
from 127.0.0.2, which the limits treat like another machine in the local network. That address needs Linux or Windows.

The cases measure decoding and refusing. What a valid request then asks for, such as a block or a contract's result, is
not decoding, and is limited by the budget of its subnet or member.
"""

import asyncio
import contextlib
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import eth_abi.abi
import msgspec
import rlp  # type: ignore[import-untyped]  # it ships no types
from aiohttp import web

from benchmarks.support.decoding_cost import Case, Meter
from hydra_node.allreduce.core import messages as collective
from hydra_node.allreduce.core.commit_proof import CommitProof
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.core.record import genesis
from hydra_node.allreduce.core.workload import Workload
from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.allreduce.runtime.rendezvous import Rendezvous
from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.chain.bindings.events import Seated
from hydra_node.chain.contracts.base import Contract
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.embedded import jsonrpc
from hydra_node.chain.embedded.api import EthApi
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.producer import BlockProducer
from hydra_node.chain.embedded.store import ChainDatabase
from hydra_node.chain.events.layouts import layout_of
from hydra_node.chain.events.logs import EventLog
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import greeting, host_connection, http_connection, transport
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.hosted_url import HostAccess
from hydra_node.errors import HydraError
from hydra_node.gateway.server import Gateway
from hydra_node.hosting.endpoint import Caller, ChainEndpoint
from hydra_node.hosting.member_api import MAX_GAS, MemberApi, MemberBudget
from hydra_node.hosting.members import MemberBook
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht import messages as dht
from hydra_node.p2p.dht import records
from hydra_node.p2p.dht.rpc import DhtProtocol
from hydra_node.p2p.exchange import blocks
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.nat.reachability import DIAL_BACK_PROTOCOL
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.tasks import in_background
from hydra_node.p2p.transport import frames, handshake, manager, relay
from hydra_node.p2p.transport.frames import FrameKind, MessageHeader, MessageType
from hydra_node.p2p.transport.handshake import TlsStream

MEGABYTE = 1_000_000
SOURCE = ("127.0.0.2", 0)
CONTRACT = "0x" + "11" * 20
HASH = "0x" + "22" * 32
DEPLOYMENT = Deployment(chain_id=HOSTED_CHAIN, block=0, addresses={"TrainingRegistry": CONTRACT})
PATIENCE_SECONDS = 120


def repeated(unit: bytes, size: int) -> bytes:
    return unit * (size // len(unit))


def json_list(item: bytes, size: int) -> bytes:
    """Return a JSON list of about `size` bytes that repeats one item."""
    return b"[" + repeated(item + b",", size) + item + b"]"


def address_of(node: PeerNode) -> PeerAddress:
    assert node.address is not None
    return node.address


# Handshakes


async def flood_of_connections(meter: Meter, port: int, first_bytes: bytes, count: int) -> None:
    """Send `first_bytes` on each of many connections, and hang up at the first answer."""

    def connect_all() -> None:
        for _ in range(count // 50):
            with contextlib.ExitStack() as stack:
                clients = [stack.enter_context(socket.socket()) for _ in range(50)]
                for client in clients:
                    client.settimeout(PATIENCE_SECONDS)
                    client.bind(SOURCE)
                    client.connect(("127.0.0.1", port))
                    with contextlib.suppress(ConnectionError):
                        client.sendall(first_bytes)
                for client in clients:
                    with contextlib.suppress(ConnectionError):
                        client.recv(1)

    async with meter.measure(count * len(first_bytes), requests=count):
        await asyncio.to_thread(connect_all)


async def tls_hellos(meter: Meter, _folder: Path) -> None:
    """Replay one ClientHello, which makes the server agree on a key and sign."""
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        handshake.client_context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    async with PeerNode.start(Identity.generate()) as node:
        await flood_of_connections(meter, address_of(node).port, outgoing.read(), 200)


async def first_messages(protocol: str | None, message: bytes, meter: Meter, _folder: Path) -> None:
    """Complete TLS beforehand, and then send a malformed proof or greeting on each of many connections."""
    context = handshake.client_context()
    context.set_alpn_protocols([protocol] if protocol else [])
    async with hosting({}) as node:
        dial = partial(asyncio.open_connection, *address_of(node).endpoint, ssl=context, local_addr=SOURCE)
        streams = [await dial() for _ in range(30)]
        async with meter.measure(len(streams) * len(message)):
            for _, writer in streams:
                writer.write(greeting.frame(message))
            for reader, writer in streams:
                with contextlib.suppress(ConnectionError):
                    await reader.read()
                writer.transport.abort()


# Frames, and the requests of peers


@contextlib.asynccontextmanager
async def connected_to(node: PeerNode) -> AsyncIterator[TlsStream]:
    """Yield an authenticated stream on which anything can be sent."""
    sock = socket.create_connection(address_of(node).endpoint, source_address=SOURCE)
    tls = await TlsStream.connect(sock, node.peer_id)
    challenge = await handshake.read(tls, handshake.Challenge)
    server = handshake.fingerprint(tls.certificate)
    handshake.write(tls, handshake.prove(Identity.generate(), server, challenge.nonce, bytes(16), []))
    await handshake.read(tls, handshake.HandshakeResult)
    try:
        yield tls
    finally:
        tls.abort()


async def send_frames(build: Callable[[], bytes], meter: Meter, folder: Path, *, requests: int = 0) -> None:
    """Send frames to a peer, and wait until it has dispatched the last one."""
    is_done = asyncio.Event()

    async def finish(*_: object) -> None:
        is_done.set()

    async def discard(tls: TlsStream) -> None:
        while await tls.reader.read(frames.CHUNK):
            pass

    data = build() + frames.encode_header(2**40, MessageHeader(MessageType.ONE_WAY, "finish", 0, b"", 0))
    async with PeerNode.start(Identity.generate()) as node, connected_to(node) as tls, in_background(discard(tls)):
        blocks.BlockExchange(node, BlockStore(folder))
        node.handle("finish", finish)
        async with meter.measure(len(data), requests=requests), asyncio.timeout(PATIENCE_SECONDS):
            # On a busy machine, working through one read can take so long that the sender would count as silent.
            with mock.patch.object(manager, "IDLE_SECONDS", PATIENCE_SECONDS):
                tls.writer.write(data)
                await is_done.wait()


def control_frames() -> bytes:
    kinds = (FrameKind.PING, FrameKind.PONG, FrameKind.RESET, FrameKind.DRAINED)
    return repeated(b"".join(map(frames.encode_control, kinds)), MEGABYTE // 2)


def one_byte_chunks() -> bytes:
    count = MEGABYTE // (frames.PREFIX.size + 1)
    head = frames.encode_header(1, MessageHeader(MessageType.ONE_WAY, "unknown", 0, b"", count))
    return head + count * (frames.data_prefix(1, 1) + b"x")


def requests(protocol: str, bodies: Sequence[bytes]) -> bytes:
    heads = (MessageHeader(MessageType.REQUEST, protocol, 0, body, 0) for body in bodies)
    return b"".join(frames.encode_header(stream, head) for stream, head in enumerate(heads, 1))


def tiny_requests(protocol: str, body: Callable[[int], bytes]) -> Case:
    count = 1000
    return partial(send_frames, lambda: requests(protocol, [body(each) for each in range(count)]), requests=count)


def new_circuit(number: int) -> bytes:
    """Open a circuit, for which the receiver prepares a TLS handshake."""
    return msgspec.msgpack.encode(relay.RelayHeader(str(number), bytes(16), 0))


def nested_bodies() -> bytes:
    """Append a deep field to a request. Decoders skip it, so that later releases can add fields."""
    return requests(relay.HOP_PROTOCOL, [b"\x94\xa0\xc4\x10" + bytes(17) + b"\x91" * 60_000] * 20)


# The DHT


async def datagrams(
    build: Callable[[int], bytes], count: int, meter: Meter, _folder: Path, *, are_tiny: bool = False
) -> None:
    """Deliver datagrams whose forged sources are in a new subnet each, so that no rate limit applies."""
    protocol = DhtProtocol(Identity.generate(), records.RecordStore(), time.time)
    forged = [(build(number), (f"11.{number >> 8}.{number & 255}.1", 4001)) for number in range(count)]
    async with meter.measure(sum(len(data) for data, _ in forged), requests=count if are_tiny else 0):
        for data, source in forged:
            protocol.datagram_received(data, source)
            await asyncio.sleep(0)


def dht_ping(number: int) -> bytes:
    """Ask for a signature, in the name of a node that the receiver would like to verify."""
    return dht.encode(dht.Ping(bytes(8), (number + 1).to_bytes(dht.ID_SIZE)))


def dht_store(number: int) -> bytes:
    publisher = Identity.from_seed(bytes(32))
    record = records.make_record(publisher, str(number), b"", sequence=1, expires=int(time.time()) + 3600)
    return dht.encode(dht.StoreRequest(bytes(8), dht.CLIENT_ID, records.encode(record)))


def dht_nested(_number: int) -> bytes:
    return b"\x95" + dht_ping(0)[1:] + b"\x91" * 8000


# JSON-RPC, at the host


@contextlib.asynccontextmanager
async def hosting(methods: dict[str, Callable[..., Any]]) -> AsyncIterator[PeerNode]:
    """Serve methods at a host's port, to anybody, with a member's budget."""
    endpoint = ChainEndpoint(lambda *_: None, lambda _: Caller(methods, MemberBudget()))
    async with PeerNode.start(Identity.generate()) as node, contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(endpoint.close)
        node.transport.share_port(greeting.PROTOCOL, endpoint.authenticate)
        yield node


def access_to(node: PeerNode) -> HostAccess:
    return HostAccess(node.identity.public_key, bytes(32), (str(address_of(node).endpoint),))


async def member_requests(bodies: Sequence[bytes], meter: Meter, _folder: Path) -> None:
    """Send each request ten times to the methods that members have. All must be refused."""
    chain = EvmChain.open(ChainDatabase.open(None), HOSTED_CHAIN, 1, {})
    api = MemberApi(EthApi(BlockProducer(chain, 1), MAX_GAS), DEPLOYMENT, MemberBook, MemberBudget())
    async with hosting(api.methods()) as node:
        member = host_connection.HostEndpoint(access_to(node))
        for body in bodies:
            async with meter.measure(10 * len(body)):
                for _ in range(10):
                    _, response = await asyncio.to_thread(member._post, body.decode(), PATIENCE_SECONDS)
                    assert b'"error"' in response and b"internal error" not in response, response[:200]


def json_requests() -> list[bytes]:
    size = jsonrpc.MAX_BODY_BYTES - 100
    keys = b",".join(b'"%x":[]' % number for number in range(size // 11))
    params = [json_list(item, size) for item in (b"[]", b"{}", b"0", b'{"":[]}')] + [b"[" * size, b"[{%s}]" % keys]
    most = jsonrpc.MAX_JSON_VALUES - 100
    params.append(json_list(b'{"":[]}', most // 3 * 8))  # few enough values to be parsed
    as_params = [b'{"method":"eth_call","params":%s}' % each for each in params]
    return [*as_params, b'{"method":"x","id":%s}' % params[0], json_list(b'{"method":"x"}', size)]


def transactions() -> list[bytes]:
    size = 80_000
    nested = b""
    while len(nested) < size:
        nested = rlp.codec.length_prefix(len(nested), 0xC0) + nested
    access_list = [[bytes(20), []]] * (size // 23)
    raws = [nested, rlp.encode([[]] * size), b"\x02" + rlp.encode([1, 0, 1, 1, 1, b"", 0, b"", access_list, 0, 1, 1])]
    return [json.dumps({"method": "eth_sendRawTransaction", "params": [f"0x{raw.hex()}"]}).encode() for raw in raws]


# JSON-RPC, at a member


async def host_answers(
    method: str, results: Sequence[bytes], read: Callable[[Rpc], object], meter: Meter, *, is_valid: bool = False
) -> None:
    """Let a host answer `method` with each result, while a member reads in a thread."""
    head = {"number": "0x1", "hash": HASH, "timestamp": "0x0"}

    async def latest(_tag: str, _full: bool) -> Any:
        return head

    for result in results:

        async def answer(_first: Any = None, _second: Any = None, result: bytes = result) -> Any:
            return msgspec.Raw(result)

        async with hosting({"eth_getBlockByNumber": latest, method: answer}) as node:
            rpc = Rpc(access_to(node).url, retry_timeout=0)
            await asyncio.to_thread(rpc.request, "eth_getBlockByNumber", "latest", False)
            async with meter.measure(len(result)):
                (outcome,) = await asyncio.gather(asyncio.to_thread(read, rpc), return_exceptions=True)
            assert not isinstance(outcome, Exception if is_valid else ()), outcome
            assert is_valid or isinstance(outcome, HydraError | msgspec.ValidationError), outcome


def crowded_json(size: int, values: int) -> list[bytes]:
    """Return JSON with as many values as fit in `size` bytes, and with the most `values` that a client parses."""
    most = values - 100
    keys = b"{%s}" % b",".join(b'"%x":""' % number for number in range(most))
    numbers = json_list(b"9" * 4000, size - 5000)
    return [json_list(b"[]", size - 100), json_list(b"[]", most * 3 // 2), keys, b"[" * most, numbers]


async def malformed_results(meter: Meter, _folder: Path) -> None:
    results = crowded_json(host_connection.MAX_RESPONSE_BYTES, host_connection.HostEndpoint.max_json_values)
    await host_answers("eth_chainId", results, lambda rpc: rpc.request("eth_chainId"), meter)


async def deployments(meter: Meter, _folder: Path) -> None:
    addresses = {f"{number:x}": CONTRACT for number in range(39_000)}
    results = [json.dumps(DEPLOYMENT.to_dict() | {"addresses": addresses}).encode()]
    await host_answers(
        greeting.WELCOME, results, lambda rpc: Deployment.from_decoded(rpc.request(greeting.WELCOME)), meter
    )


def many_addresses(count: int) -> list[bytes]:
    return [(2**159 + number).to_bytes(20) for number in range(count)]


async def event_logs(meter: Meter, _folder: Path) -> None:
    """Answer with one event that names many addresses, and with many events that name few."""
    layout = layout_of(Seated)

    def log(index: int, seats: int) -> dict[str, Any]:
        values = {"address[]": many_addresses(seats), "bool[]": [], "bytes32": bytes(32)}
        kinds = [param["type"] for param in layout.data.values()]
        data = eth_abi.abi.encode(kinds, [values[kind] for kind in kinds])
        position = {"blockHash": HASH, "blockNumber": "0x1", "transactionHash": HASH, "transactionIndex": "0x0"}
        content = {"address": CONTRACT, "topics": [f"0x{layout.signature.hex()}", HASH], "data": f"0x{data.hex()}"}
        return position | content | {"logIndex": hex(index), "blockTimestamp": "0x1"}

    def read(rpc: Rpc) -> None:
        events = EventLog(rpc, DEPLOYMENT)
        assert all([events.event(record) for record in events.glance(1, 1) or ()] or [None])

    results = [json.dumps(logs).encode() for logs in ([log(0, 30_000)], [log(index, 0) for index in range(2500)])]
    await host_answers("eth_getLogs", results, read, meter, is_valid=True)


async def view_results(meter: Meter, _folder: Path) -> None:
    class Committees(Contract):
        NAME = "Committees"

    data = eth_abi.abi.encode(["address[]"], [many_addresses(10_000)])
    results = [json.dumps(f"0x{data.hex()}").encode()]
    await host_answers(
        "eth_call", results, lambda rpc: Committees(rpc, CONTRACT).view("controllers"), meter, is_valid=True
    )


async def provider_results(meter: Meter, _folder: Path) -> None:
    """Answer over HTTP, as the provider of a public chain does."""
    size = transport.MAX_RESPONSE_BYTES
    for result in (*crowded_json(size, transport.MAX_JSON_VALUES), b'"0x%sx"' % repeated(b"ab", size - 100)):
        body = b'{"id":1,"result":%s}' % result

        async def answer(_request: web.Request, body: bytes = body) -> web.Response:
            return web.Response(body=body)

        async with Gateway([web.post("/", answer)]).running("127.0.0.1", 0) as port, meter.measure(len(body)):
            attempt = partial(http_connection.HttpEndpoint(f"http://127.0.0.1:{port}").attempt, "eth_call", [])
            (outcome,) = await asyncio.gather(asyncio.to_thread(attempt, PATIENCE_SECONDS), return_exceptions=True)
        assert isinstance(outcome, HydraError), outcome


# All-Reduce


def crowded_entry(incarnations: int) -> Entry:
    return Entry(genesis(b"", ("",), (0,) * incarnations, 0), CommitProof(b"", 0, 0, 0, {}))


async def collective_bodies(meter: Meter, _folder: Path) -> None:
    """Send the longest body, which is a plan of tiny ranges, to a member that waits for its swarm."""
    ranges = {"": ((0, 0),) * (collective.MAX_LONG_BODY // 3 - 100)}
    plan = collective.StepPlan(height=0, view=0, attempt=0, step=0, participants=(), owners=(), ranges=ranges)
    body, payload = collective.encode(plan, CODECS["fp32"])
    identity = Identity.generate()
    async with PeerNode.start(identity) as node, PeerNode.start(Identity.generate()) as sender:
        workload = cast(Workload, SimpleNamespace(constraints=None))  # a swarm that never forms asks nothing of it
        member = Collective(node, identity, bytes(32), workload, policy=TRUSTED_PEERS)
        protocol = Rendezvous(node, bytes(32)).protocol
        async with in_background(member.run(until_step=1, has_state=False)):
            await sender.connect(address_of(node))
            async with meter.measure(10 * len(payload[0])):
                for _ in range(10):
                    await sender.request(node.peer_id, protocol, body, payload[0])


async def committed_entries(meter: Meter, _folder: Path) -> None:
    """Decode a batch of the log in the loop, as a member does. Journals' files have the same form."""
    for entries in ([crowded_entry(0)] * 50_000, [crowded_entry(500_000)] * 20, [crowded_entry(10_000_000)]):
        payload = memoryview(b"".join(collective.pack_entries(entries)))
        async with meter.measure(collective.MAX_LONG_BODY):  # what follows is never read, and so does not count
            try:
                collective.unpack_entries((payload,))
            except MalformedMessageError:
                continue
        raise AssertionError("an oversized batch was accepted")


# The page


async def http_requests(request: bytes, meter: Meter, _folder: Path) -> None:
    """Send a request many times on one connection, to a page that reads bodies."""

    async def read(received: web.Request) -> web.Response:
        async for _ in received.content.iter_any():
            pass
        return web.Response()

    count = max(1, MEGABYTE // len(request))
    async with Gateway([web.post("/", read)]).running("127.0.0.1", 0) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=SOURCE)
        async with meter.measure(count * len(request)):
            for _ in range(count):  # one at a time, since a page ends a connection on which several wait
                writer.write(request)
                assert b" 200 OK" in await reader.readuntil(b"\r\n\r\n")
        writer.close()


_POST = b"POST / HTTP/1.1\r\nHost: localhost\r\n"
CASES: dict[str, Case] = {
    "flood: replayed TLS hellos": tls_hellos,
    "handshake: nested proof": partial(first_messages, None, b"\x91" * handshake.MAX_MESSAGE),
    "handshake: nested greeting": partial(first_messages, greeting.PROTOCOL, b'{"":' + b"[" * 2000),
    "frames: control frames": partial(send_frames, control_frames),
    "frames: one-byte chunks": partial(send_frames, one_byte_chunks),
    "frames: nested requests": partial(send_frames, nested_bodies),
    "flood: unknown requests": tiny_requests("", lambda _: b""),
    "flood: malformed block requests": tiny_requests(blocks.PROTOCOL, lambda _: b""),
    "flood: new circuits": tiny_requests(relay.STOP_PROTOCOL, new_circuit),
    "flood: dial-backs": tiny_requests(DIAL_BACK_PROTOCOL, lambda _: b"\x91\x01"),
    "flood: forged DHT pings": partial(datagrams, dht_ping, 3000, are_tiny=True),
    "flood: forged DHT records": partial(datagrams, dht_store, 1000, are_tiny=True),
    "DHT: nested datagrams": partial(datagrams, dht_nested, 200),
    "host: JSON-RPC requests": partial(member_requests, json_requests()),
    "host: transactions": partial(member_requests, transactions()),
    "member: JSON-RPC results": malformed_results,
    "member: deployment": deployments,
    "member: event logs": event_logs,
    "member: results of views": view_results,
    "public chain: JSON-RPC results": provider_results,
    "all-reduce: message bodies": collective_bodies,
    "all-reduce: committed entries": committed_entries,
    "page: cookies": partial(http_requests, _POST + b"Cookie: " + repeated(b"a=b;", 8000) + b"\r\n\r\n"),
    "page: one-byte chunks": partial(
        http_requests, _POST + b"Transfer-Encoding: chunked\r\n\r\n" + repeated(b"1\r\nx\r\n", MEGABYTE) + b"0\r\n\r\n"
    ),
}
