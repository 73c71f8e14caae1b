"""The gateway's limits on connections, origins and uploads."""

import asyncio
import contextlib
import datetime
import gc
import hashlib
import itertools
import json
import select
import socket
import ssl
import sys
import weakref
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import aiohttp
import pytest
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.datasets import items
from hydra_node.errors import HydraError
from hydra_node.gateway import server
from hydra_node.gateway.data import campaigns, relayer, routes, uploads
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.p2p import tasks
from hydra_node.p2p.transport import rate_limit
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.web import server as web_server
from tests.support.items import array_view, raw_item, text_view


def policy_of(view: RowView) -> CampaignPolicy:
    return CampaignPolicy(
        title="t", columns=view.columns, reference="", license="CC0-1.0", consent="c", max_items=12, price_wei=1
    )


def record(item: bytes) -> bytes:
    return uploads.HEADER.pack(0, len(item)) + item


POLICY = policy_of(array_view((24, 24), classes=2))
UPLOAD = f"/data/submissions?campaign=1&account=0x{'1' * 40}"
FULL = 12 * record(raw_item(bytes(24 * 24), 0))


async def subnet(request: web.Request) -> web.Response:
    return web.Response(text=web_server.client_key(request))


@contextlib.asynccontextmanager
async def serving(policy: CampaignPolicy = POLICY, **options: Any) -> AsyncIterator[tuple[aiohttp.ClientSession, int]]:
    numbers = itertools.count()

    def draft(*_: object, subnet: str, **__: object) -> MagicMock:
        submission = MagicMock(id=str(next(numbers)), subnet=subnet)
        return MagicMock(submission=submission, payload=b"", authorization={"message": {}})

    relaying = MagicMock(
        open_campaigns=lambda: {1: policy}, prompts=AsyncMock(return_value=None), draft=draft, submissions={}
    )
    relaying.policy = partial(relayer.Relayer.policy, relaying)
    api = routes.PublicDataApi(relaying)
    async with (
        server.Gateway([web.get("/subnet", subnet), *api.routes()], **options).running("127.0.0.1", 0) as port,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http,
        asyncio.timeout(30),
    ):
        yield http, port


async def status(request: Any) -> int:
    async with request as response:
        return response.status


async def test_other_tasks_run_while_a_body_of_tiny_chunks_is_read() -> None:
    turns = 0
    bytes_by_turn = Counter[int]()

    async def count_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async def read(request: web.Request) -> web.Response:
        async for part in request.content.iter_any():
            bytes_by_turn[turns] += len(part)
        return web.Response()

    head = b"POST / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n"
    gateway = server.Gateway([web.post("/", read)])
    async with gateway.running("127.0.0.1", 0) as port, tasks.in_background(count_turns()), asyncio.timeout(30):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(head + 100_000 * b"1\r\nx\r\n" + b"0\r\n\r\n")
        assert b" 200 OK" in await reader.read()
        writer.close()
    assert bytes_by_turn.total() == 100_000
    assert max(bytes_by_turn.values()) < 20_000


@pytest.mark.parametrize(
    ("behind_proxy", "forwarded", "expected"),
    [
        (False, "8.8.8.8", "127.0.0.1"),
        (True, "1.1.1.1, 8.8.8.8", "080808"),
        (True, "::ffff:8.8.8.9", "080808"),
        (True, "2a00:1:2:3::4", "2a0000010002"),
        (True, "192.168.1.7", "192.168.1.7"),
        (True, "nonsense", ""),
    ],
)
async def test_only_a_declared_proxy_names_the_client(behind_proxy: bool, forwarded: str, expected: str) -> None:
    async with serving(behind_proxy=behind_proxy) as (http, _):
        assert await (await http.get("/subnet", headers={"X-Forwarded-For": forwarded})).text() == expected


async def test_other_sites_are_rejected() -> None:
    async with serving(public_url="https://hydra.example/") as (http, _):
        for headers in ({"Host": "evil.example"}, {"Origin": "http://evil.example"}, {"Origin": "null"}):
            assert await status(http.post(UPLOAD, data=FULL, headers=headers)) == 403
        for headers in ({"Host": "hydra.example"}, {"Origin": "https://hydra.example"}):
            assert await status(http.post(UPLOAD, data=FULL, headers=headers)) == 200


async def test_only_static_files_are_served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a.wasm").write_bytes(b"code")
    (tmp_path / "b.py").touch()
    monkeypatch.setattr(server, "STATIC", tmp_path)
    async with serving() as (http, _):
        response = await http.get("/static/a.wasm")
        assert (response.content_type, await response.read()) == ("application/wasm", b"code")
        assert "default-src 'none'" in response.headers["Content-Security-Policy"]
        for path in ("/static/b.py", "/static/..%2fserver.py", "/metrics", "/data/submissions/guess"):
            assert await status(http.get(path)) == 404


@pytest.mark.parametrize("sent", [b"", b"GET / HTTP/1.1\r\n", b"GET /subnet HTTP/1.1\r\nHost: localhost\r\n\r\nGET /"])
async def test_slow_clients_are_disconnected(sent: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_server, "IDLE_SECONDS", 0.1)
    async with serving() as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(sent)
        await reader.read()
        writer.close()


OPEN_HEAD = b"POST /busy HTTP/1.1\r\nHost: localhost\r\n"
LARGE_FIELDS = b"".join(b"X-%d: %s\r\n" % (number, 8000 * b"a") for number in range(100))


@pytest.mark.parametrize(
    "sent",
    [
        OPEN_HEAD + LARGE_FIELDS,
        OPEN_HEAD + b"\r\n" + OPEN_HEAD + LARGE_FIELDS + b"\r\n",
        OPEN_HEAD + b"Transfer-Encoding: chunked\r\n\r\n0\r\n" + LARGE_FIELDS,
        3 * (OPEN_HEAD + b"Content-Length: 100000\r\n\r\n" + bytes(100_000)),
    ],
    ids=["headers", "headers of a second request", "trailers", "a queue of requests"],
)
async def test_a_client_cannot_leave_megabytes_in_the_servers_memory(sent: bytes) -> None:
    async def never_answer(_request: web.Request) -> web.Response:
        return await asyncio.Future[web.Response]()

    async with server.Gateway([web.post("/busy", never_answer)]).running("127.0.0.1", 0) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            writer.write(sent)
            assert await asyncio.wait_for(reader.read(), web_server.IDLE_SECONDS / 2) == b""


async def test_a_closed_connection_holds_no_memory() -> None:
    handlers = weakref.WeakSet[web.RequestHandler]()

    async def note(request: web.Request) -> web.Response:
        handlers.add(request.protocol)
        return web.Response()

    async with server.Gateway([web.post("/busy", note)]).running("127.0.0.1", 0) as port:
        for _ in range(20):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(OPEN_HEAD + b"Connection: close\r\n\r\n")
                assert b"200" in await reader.read()
        gc.collect()
        assert len(handlers) <= 2  # the latest may still be closing


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have only one loopback address")
def test_a_flood_of_connections_leaves_turns_for_other_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "BURST", 10)
    monkeypatch.setattr(rate_limit, "REQUESTS_PER_SECOND", 0)

    async def count_turns() -> int:
        async with serving() as (_, port):
            with contextlib.ExitStack() as held:
                connect = partial(socket.create_connection, ("127.0.0.1", port), 5, ("127.0.0.2", 0))
                *_, last = [held.enter_context(connect()) for _ in range(300)]
                last.sendall(b"GET /subnet HTTP/1.1\r\nHost: localhost\r\n\r\n")
                turns = 0
                while not select.select([last], [], [], 0)[0]:
                    turns += 1
                    await asyncio.sleep(0)
                return turns

    assert tasks.run(count_turns()) > 250


async def test_one_connection_carries_many_requests_and_large_bodies() -> None:
    connections = set()

    async def count(request: web.Request) -> web.Response:
        connections.add(request.protocol)
        return web.json_response(sum([len(chunk) async for chunk in request.content.iter_chunked(1000)]))

    async def in_chunks() -> AsyncIterator[bytes]:
        for _ in range(200):
            yield bytes(20_000)

    async with (
        server.Gateway([web.post("/count", count)]).running("127.0.0.1", 0) as port,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers={"Cookie": f"other={8000 * 'a'}"}) as http,
    ):
        for body, size in (*[(b"", 0)] * 10, (bytes(10**6), 10**6), (in_chunks(), 4 * 10**6), (b"a", 1)):
            assert await (await http.post("/count", data=body)).json() == size
    assert len(connections) == 1


def test_a_connection_flood_evicts_only_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_server, "MAX_CONNECTIONS", 4)

    async def flood() -> None:
        async with serving() as (http, port):
            honest = await asyncio.open_connection("127.0.0.1", port, local_addr=("127.0.0.2", 0))
            for _ in range(8):  # closed connections do not count
                assert await status(http.get("/subnet", headers={"Connection": "close"})) == 200
            others = [await asyncio.open_connection("127.0.0.1", port) for _ in range(8)]
            assert [await reader.read() for reader, _ in others[:5]] == [b""] * 5
            for reader, writer in (honest, *others[5:]):
                writer.write(b"GET /subnet HTTP/1.1\r\nHost: localhost\r\n\r\n")
                assert b"200" in await reader.readline()
            for _, writer in (honest, *others):
                writer.close()

    tasks.run(flood())  # the commands' loop, whose sockets differ from asyncio's


@pytest.mark.skipif(sys.platform != "linux", reason="other systems cap the queue of connections at about 128")
async def test_a_whole_class_connects_while_the_server_is_busy() -> None:
    async with serving() as (_, port):
        with contextlib.ExitStack() as held:
            for _ in range(300):  # these calls block the event loop, so the server accepts none of them
                held.enter_context(socket.create_connection(("127.0.0.1", port), timeout=5))


@pytest.mark.skipif(sys.platform != "linux", reason="other systems cap the queue of connections at about 128")
def test_a_newcomer_does_not_wait_a_turn_of_the_loop_for_each_queued_connection() -> None:
    async def count_turns() -> int:
        async with serving() as (_, port):
            with contextlib.ExitStack() as held:
                queued = [held.enter_context(socket.create_connection(("127.0.0.1", port), 5)) for _ in range(300)]
                newcomer = queued[-1]
                newcomer.sendall(b"GET /subnet HTTP/1.1\r\nHost: localhost\r\n\r\n")
                for turn in range(1000):
                    if select.select([newcomer], [], [], 0)[0]:
                        return turn
                    await asyncio.sleep(0)
        return 1000

    assert tasks.run(count_turns()) < 100  # on a busy host, each turn serves a whole class


async def test_personal_data_cannot_be_signed_until_the_visitor_keeps_it() -> None:
    body = b"".join(record(items.join([text])) for text in (b"hello", b"202-555-0142"))
    async with serving(policy_of(text_view(20))) as (http, _):
        async with http.post(UPLOAD, data=body) as response:
            assert await response.json() == {"personal_data": [{"index": 1, "kind": "phone number", "masked": "***42"}]}
        assert await status(http.post("/data/submissions/0?signature=0x")) == 404
        assert await status(http.post(UPLOAD + "&keep_personal_data=true", data=body)) == 200
        assert await status(http.post("/data/submissions/0?signature=0x")) == 200


async def test_uploads_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MAX_BUFFERED_BYTES", 140_000)
    async with serving() as (http, _):
        for _ in range(20):  # refused bytes are released
            assert await status(http.post(UPLOAD, data=FULL + b"x")) == 413
        for _ in range(5):  # one more than fit into a subnet's share
            assert await status(http.post(UPLOAD, data=FULL)) == 200
        assert [await status(http.post(f"/data/submissions/{key}?signature=0x")) for key in "011"] == [404, 200, 404]
        for path in (UPLOAD.replace("=1", "=2"), UPLOAD + "&redemption=me", "/data/submissions/2?signature=0xz"):
            assert await status(http.post(path, data=FULL)) == 400
        monkeypatch.setattr(routes, "MAX_BUFFERED_BYTES", 100)
        assert await status(http.post(UPLOAD, data=FULL)) == 503


async def test_unsigned_uploads_of_others_do_not_displace_a_draft(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MAX_BUFFERED_BYTES", 140_000)
    async with serving(behind_proxy=True) as (http, _):
        assert await status(http.post(UPLOAD, data=FULL)) == 200
        flood = [{"X-Forwarded-For": f"8.8.{subnet}.8"} for subnet in range(4) for _ in range(8)]
        for each in flood:
            await status(http.post(UPLOAD, data=FULL, headers=each))
        assert await status(http.post("/data/submissions/1?signature=0x")) == 404, "the flood displaces itself"
        assert await status(http.post(UPLOAD, data=FULL, headers={"X-Forwarded-For": "9.9.9.9"})) == 200
        assert await status(http.post("/data/submissions/0?signature=0x")) == 200


async def test_a_class_behind_one_router_submits_at_once() -> None:
    async with serving() as (http, _):
        assert await asyncio.gather(*(status(http.post(UPLOAD, data=FULL)) for _ in range(30))) == [200] * 30
        signed = (status(http.post(f"/data/submissions/{key}?signature=0x")) for key in range(30))
        assert await asyncio.gather(*signed) == [200] * 30


async def test_a_refusal_names_the_invalid_item() -> None:
    body = record(items.join([b"hello"])) + record(items.join([b"\xff"]))
    async with serving(policy_of(text_view(200))) as (http, _):
        assert (await (await http.post(UPLOAD, data=body)).text()).startswith("item 2 is not valid: column")


async def test_a_damaged_upload_is_refused() -> None:
    one = record(items.join([b"hello"]))
    overlong = uploads.HEADER.pack(0, 2**32 - 1) + items.join([b"hello"])
    async with serving(policy_of(text_view(200))) as (http, _):
        for body in (b"", one[:-1], one + b"x", 13 * one, overlong, record(items.join([b"\xff"]))):
            assert await status(http.post(UPLOAD, data=body)) == 400
        for body in (b"", b"[-1]", b"[" * 9999):
            assert await status(http.post(f"/data/campaigns/1/prompts?account=0x{'1' * 40}", data=body)) == 400


@pytest.mark.parametrize("changes", [{"shape": (-4,)}, {"shape": (0,)}, {"names": list(map(str, range(2000)))}])
def test_a_policy_that_would_break_the_page_is_not_offered(changes: dict[str, Any]) -> None:
    fields = POLICY.to_dict()
    fields["columns"] = [column | changes for column in fields["columns"]]
    document = json.dumps(fields).encode()
    with contextlib.suppress(HydraError):
        ipfs = MagicMock(cat=lambda *_, **__: document)
        job = MagicMock(spec_cid=str(cid_of(b"")), spec_hash=hashlib.sha256(document).digest())
        assert relayer._read_policy(ipfs, MagicMock(max_items=12, price=1), job) is None


async def test_stalled_uploads_block_only_their_subnet_until_they_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MAX_PER_SUBNET", 1)
    stalled = f"POST {UPLOAD} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99\r\n\r\n".encode()
    async with serving(behind_proxy=True) as (http, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(stalled)
        assert await status(http.post(UPLOAD, data=FULL, headers={"X-Forwarded-For": "8.8.8.8"})) == 200
        waiting = asyncio.create_task(status(http.post(UPLOAD, data=FULL)))
        for _ in range(3):
            assert await status(http.post(UPLOAD, data=FULL, headers={"X-Forwarded-For": "8.8.8.8"})) == 200
        assert not waiting.done()
        monkeypatch.setattr(campaigns, "STALL_SECONDS", 0.05)
        writer.write(b"x")
        assert b"408" in await reader.readline()
        writer.close()
        assert await waiting == 200


def test_https(tmp_path: Path) -> None:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=localhost")
    dates = datetime.datetime(2020, 1, 1), datetime.datetime(2100, 1, 1)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *dates).sign(key, hashes.SHA256())
    pem, file = serialization.Encoding.PEM, tmp_path / "both.pem"
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file.write_bytes(certificate.public_bytes(pem) + secret)

    async def fetch() -> int:
        async with (
            server.Gateway().running("127.0.0.1", 0, server.load_certificate(file, file)) as port,
            aiohttp.ClientSession() as http,
        ):
            return await status(http.get(f"https://localhost:{port}/", ssl=ssl.create_default_context(cafile=file)))

    assert tasks.run(fetch()) == 200
    with pytest.raises(HydraError, match="--certificate"):
        server.load_certificate(None, file)


async def test_a_client_that_hangs_up_cannot_pile_up_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_server, "MAX_REQUESTS", 4)
    arrived = asyncio.Semaphore(0)

    async def queue_up(_request: web.Request) -> web.Response:
        arrived.release()
        return await asyncio.Future[web.Response]()

    gateway = server.Gateway([web.get("/busy", queue_up)], behind_proxy=True)
    async with gateway.running("127.0.0.1", 0) as port, aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
        for _ in range(2):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /busy HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await arrived.acquire()
            writer.close()
            await writer.wait_closed()
        assert await status(http.get("/")) == 429
        for _ in range(5):
            assert await status(http.get("/", headers={"X-Forwarded-For": "9.9.9.9"})) == 200


async def test_visitors_do_not_learn_the_endpoint() -> None:
    async def fail(_request: web.Request) -> web.Response:
        raise RpcUnavailableError("https://api-key.example did not answer")

    async with (
        server.Gateway([web.get("/fail", fail)]).running("127.0.0.1", 0) as port,
        aiohttp.ClientSession() as http,
    ):
        response = await http.get(f"http://127.0.0.1:{port}/fail")
        assert "api-key" not in await response.text()
        assert response.status == 503


@pytest.mark.parametrize(("text", "expected"), [(b"short", 200), (b"long " * 6000, 400)], ids=["short", "long"])
async def test_the_search_for_personal_data_is_bounded(text: bytes, expected: int) -> None:
    async with serving(policy_of(text_view(30_000))) as (http, _):
        assert await status(http.post(UPLOAD, data=12 * record(items.join([text])))) == expected
