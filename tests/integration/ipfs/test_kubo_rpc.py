"""The real server and the real `ipfshttpclient`, over a loopback socket."""

import asyncio
import base64
import errno
import http.client
import io
import os
import select
import socket
import threading
from contextlib import ExitStack
from unittest import mock
from unittest.mock import Mock

import pytest

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import (
    BlockNotFoundError,
    ContentNotFoundError,
    CorruptBlockError,
    StorageError,
    StorageUnavailableError,
    TooLargeError,
)
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import CHUNK_BYTES, UnixfsKind
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.ipfs.kubo.server import MAX_CONNECTIONS, KuboRpcServer
from tests.support.ipfs.files import import_file, import_with_wrapped_leaves
from tests.support.ipfs.integrity import count_blocks
from tests.support.ipfs.server import serving


@pytest.fixture
def store(tmp_path):
    return BlockStore(tmp_path / "store")


@pytest.fixture
def server(store):
    with serving(store) as server:
        yield server


@pytest.fixture
def client(server):
    with IpfsClient(server.api, timeout=20) as client:
        yield client


# IpfsClient


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES * 3 + 5])
def test_added_bytes_round_trip_and_are_pinned(client, store, size):
    data = os.urandom(size)
    cid = client.add(data)
    assert cid == unixfs.cid_of(data)
    assert client.cat(cid) == data
    assert client.cat(cid, max_bytes=size) == data
    assert cid in store.pins()
    store.gc()
    assert client.cat(cid) == data


def test_streamed_add_yields_the_same_cid(client, store):
    data = os.urandom(CHUNK_BYTES * 3 + 5)
    cid = client.add(memoryview(data)[start : start + 300_000] for start in range(0, len(data), 300_000))
    assert cid == unixfs.cid_of(data)
    assert client.cat(cid) == data
    assert cid in store.pins()


def test_unpinned_content_is_garbage_collected(client, store):
    cid = client.add(b"loose", pin=False)
    client.pin(cid)
    store.gc()
    assert store.pins() == {cid}
    client.unpin(cid)
    store.gc()
    with pytest.raises(ContentNotFoundError, match=str(cid)):
        client.cat(cid)
    with pytest.raises(StorageError, match="not pinned"):
        client.unpin(cid)


def test_files_and_directories(client, tmp_path):
    tree = tmp_path / "tree"
    (tree / "sub" / "empty").mkdir(parents=True)
    (tree / "a b%20.txt").write_bytes(b"hi")
    (tree / ".hidden").write_bytes(b"")
    (tree / "sub" / "é").write_bytes(os.urandom(CHUNK_BYTES + 1))
    root = client.add(tree)
    assert root == unixfs.import_tree(tree, lambda _cid, _block: None).cid
    entries = {entry.name: entry for entry in client.ls(root)}
    assert {name: entry.kind for name, entry in entries.items()} == {
        "a b%20.txt": UnixfsKind.FILE,
        ".hidden": UnixfsKind.FILE,
        "sub": UnixfsKind.DIRECTORY,
    }
    assert client.cat(entries["a b%20.txt"].cid) == b"hi"
    (inner,) = [entry for entry in client.ls(entries["sub"].cid) if entry.name == "é"]
    assert inner.size == CHUNK_BYTES + 1
    assert client.add(tree / "sub" / "é") == inner.cid
    assert client.ls(inner.cid) == []
    with pytest.raises(StorageError, match=r"cannot be read|exists|is not UTF-8|is not a regular"):
        client.add(tree / "none")


def test_nodes(client, store):
    leaf = client.add(b"leaf")
    node = {"link": leaf, "list": [1, None, b"bytes"]}
    cid = client.put_node(node)
    assert client.get_node(cid) == node
    assert store.pins() >= {cid}
    with pytest.raises(TooLargeError):
        client.put_node({"x": bytes(2 * 1024 * 1024)})


def test_oversized_content_is_rejected(client):
    cid = client.add(os.urandom(CHUNK_BYTES * 8))
    for bound in (0, 1, CHUNK_BYTES * 8 - 1):
        with pytest.raises(TooLargeError, match=str(cid)):
            client.cat(cid, max_bytes=bound)
    assert len(client.cat(cid, max_bytes=CHUNK_BYTES * 8)) == CHUNK_BYTES * 8


def test_cidv0_content_is_verified_block_by_block(client, store):
    data = os.urandom(CHUNK_BYTES * 2 + 1)
    entry = import_with_wrapped_leaves(data, store.put, version=0)
    assert str(entry.cid).startswith("Qm")
    assert client.cat(entry.cid) == data


def test_forged_responses_are_detected(tmp_path):
    class CorruptStore(BlockStore):
        def get(self, cid: Cid) -> bytes:
            return super().get(cid)[:-1] + b"!"

    store = CorruptStore(tmp_path)
    with serving(store) as server, IpfsClient(server.api) as client:
        cid = client.add(b"the truth")
        with pytest.raises(CorruptBlockError):
            client.cat(cid)
        node = client.put_node({"a": "text"})
        with pytest.raises(CorruptBlockError):
            client.get_node(node)


def test_threads_share_a_client(client):
    found = []

    def work(n: int) -> None:
        for i in range(5):
            data = f"{n} {i}".encode()
            found.append(client.cat(client.add(data)) == data)

    threads = [threading.Thread(target=work, args=(n,)) for n in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [True] * 20


def test_proxy_environment_is_ignored(client, monkeypatch):
    for name in ("HTTP_PROXY", "http_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    assert client.cat(client.add(b"direct")) == b"direct"


def test_unreachable_node_raises(tmp_path):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # bound but not listening, so connections are refused
        client = IpfsClient(f"http://127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(StorageUnavailableError, match="cannot connect to the storage node"):
            client.version()
    with pytest.raises(StorageUnavailableError, match="not a valid API address"):
        IpfsClient("nonsense").version()


# Peers


def _peer(tmp_path, data: bytes) -> tuple[BlockStore, Cid]:
    far = BlockStore(tmp_path / "far")
    return far, import_file(io.BytesIO(data), far.put)


def test_pin_stops_downloading_content_that_exceeds_its_declared_size(store):
    blocks = {}
    cid = import_file(io.BytesIO(os.urandom(40 * CHUNK_BYTES)), blocks.__setitem__)
    requests = []

    async def fetch(*wanted):
        requests.append(wanted)
        if len(requests) > 2:
            await asyncio.Event().wait()
        store.put_all({each: blocks[each] for each in wanted})

    with serving(store, fetch) as server, IpfsClient(server.api, timeout=20) as client:
        for _ in range(2):
            with pytest.raises(StorageError, match="larger than declared"):
                client.pin(cid, max_bytes=CHUNK_BYTES)
    assert len(requests) <= 3 and not store.pins()


def test_missing_blocks_are_fetched_and_pins_fetch_all(tmp_path, store):
    data = os.urandom(CHUNK_BYTES * 20 + 1)
    far, cid = _peer(tmp_path, data)
    asked: list[Cid] = []

    async def fetch(*wanted: Cid) -> None:
        asked.extend(wanted)
        try:
            blocks = await asyncio.to_thread(lambda: {each: far.get(each) for each in wanted})
        except BlockNotFoundError as error:
            raise ContentNotFoundError(f"no peer has {wanted[0]}: not found") from error
        await asyncio.to_thread(store.put_all, blocks)

    with serving(store, fetch) as server, IpfsClient(server.api) as client:
        assert client.cat(cid) == data
        assert len(asked) == len(set(asked)) == 22
        assert client.cat(cid) == data
        assert len(asked) == 22
        store.gc()
        client.pin(cid)
        assert len(asked) == 44
        store.gc()
        assert client.cat(cid) == data
        missing = Cid.of(Multicodec.RAW, b"nobody has this")
        for call in (client.cat, client.block, client.pin):
            with pytest.raises(ContentNotFoundError, match="no peer has"):
                call(missing)


def test_stalled_fetch_times_out(store):
    canceled = threading.Event()

    async def fetch(*_wanted: Cid) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            canceled.set()

    with serving(store, fetch) as server, IpfsClient(server.api) as client:
        with pytest.raises(ContentNotFoundError, match="deadline"):
            client.cat(Cid.of(Multicodec.RAW, b"x"), timeout=0.2)
        assert canceled.wait(10)
        assert client.add(b"alive")


@pytest.mark.parametrize("method", ["cat", "pin"])
def test_slow_transfer_outlasts_the_timeout_while_it_progresses(tmp_path, store, method, monkeypatch):
    monkeypatch.setattr("hydra_node.ipfs.kubo.server.PROGRESS_SECONDS", 0.05)
    far, cid = _peer(tmp_path, os.urandom(CHUNK_BYTES * 12))

    async def fetch(*wanted: Cid) -> None:
        for each in wanted:
            await asyncio.sleep(0.1)
            store.put(each, far.get(each))

    with serving(store, fetch) as server, IpfsClient(server.api, timeout=1) as client:
        getattr(client, method)(cid)
    assert len(store.present_sizes([cid])) == 13


def test_cat_raises_if_the_last_block_is_missing(tmp_path, store):
    data = os.urandom(CHUNK_BYTES * 40)
    far, cid = _peer(tmp_path, data)
    last = Cid.of(Multicodec.RAW, data[-CHUNK_BYTES:])

    async def fetch(*wanted: Cid) -> None:
        if last in wanted:
            raise ContentNotFoundError("the peer left: not found")
        await asyncio.to_thread(lambda: store.put_all({each: far.get(each) for each in wanted}))

    with serving(store, fetch) as server, IpfsClient(server.api) as client:
        with pytest.raises(ContentNotFoundError):
            client.cat(cid)
        assert client.add(b"alive")


def test_corrupt_block_is_repaired_from_a_peer(tmp_path, store):
    far, cid = _peer(tmp_path, b"data")

    async def fetch(*wanted: Cid) -> None:
        await asyncio.to_thread(lambda: store.put_all({each: far.get(each) for each in wanted}))

    store.put(cid, b"data")
    store._path(cid.digest).write_bytes(b"dama")
    with serving(store, fetch) as server, IpfsClient(server.api) as client:
        assert client.cat(cid) == b"data"
    assert store.get(cid) == b"data"


# Access control and request validation


def _login(server: KuboRpcServer) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(server._credentials.encode()).decode()}


def _status(server: KuboRpcServer, path: str = "version", method: str = "POST", **headers: str) -> int:
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=10)
    try:
        connection.request(method, f"/api/v0/{path}", headers=_login(server) | headers)
        return connection.getresponse().status
    finally:
        connection.close()


def test_requests_without_the_password_are_rejected(server):
    assert _status(server) == 200
    assert _status(server, method="GET") == 405
    for method in ("POST", "OPTIONS"):
        for wrong in ("", "Basic aHlkcmE6"):
            assert _status(server, method=method, Authorization=wrong) == 403


@pytest.mark.parametrize(
    "path",
    [
        "block/get",
        "block/get?arg=nonsense",
        "block/get?arg=",
        "block/get?arg=/ipfs/",
        "block/get?arg=bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku&offset=-1",
        "block/get?arg=x&timeout=soon",
        "block/put?cid-codec=git",
        "block/put?mhtype=md5",
        "block/put",
    ],
)
def test_invalid_requests_return_errors_without_stopping_the_server(server, path):
    assert _status(server, path) in (400, 500)
    assert _status(server) == 200


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"no part\r\n",
        b"--xyz\r\nno header\r\n",
        b"--xyz\r\nContent-Type: multipart/mixed\r\n\r\nx\r\n--xyz--\r\n",
        b"--xyz\r\n" + b"A: b\r\n" * 3000 + b"\r\nx\r\n--xyz--\r\n",
    ],
)
def test_malformed_uploads_are_rejected(server, caplog, body):
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=20)
    connection.request(
        "POST", "/api/v0/block/put", body, _login(server) | {"Content-Type": "multipart/form-data; boundary=xyz"}
    )
    answer = connection.getresponse()
    assert (answer.status, b"malformed" in answer.read()) == (400, True)
    connection.close()
    assert caplog.records == []


@pytest.mark.parametrize(
    ("codec", "size", "text"), [(Multicodec.RAW, 2**21 + 1, "too large"), (Multicodec.DAG_CBOR, 2, "cbor")]
)
def test_oversized_or_undecodable_block_is_not_stored(client, store, codec, size, text):
    with pytest.raises(StorageError, match=text):
        client.put_block(Cid.of(codec, bytes(size)), bytes(size))
    assert count_blocks(store) == 0


def test_full_disk_and_exceeded_quota_are_reported(client, store, monkeypatch):
    store.read_quota = lambda: 1000
    with pytest.raises(StorageError, match="quota of 1000"):
        client.add(bytes(1001))
    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))))
        with pytest.raises(StorageError, match="No space left"):
            client.add(b"little")
    assert count_blocks(store) == 0
    assert list((store.directory / "tmp").iterdir()) == []
    client.add(b"little")


def test_aborted_upload_stores_nothing(store, server):
    head = (
        b"POST /api/v0/block/put HTTP/1.1\r\nHost: localhost\r\nAuthorization: %s\r\nContent-Length: 1000000\r\n"
        b"Content-Type: multipart/form-data; boundary=b\r\n\r\n"
        b'--b\r\nContent-Disposition: form-data; name="file"; filename="f"\r\n\r\nxxxxx'
        % _login(server)["Authorization"].encode()
    )
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        connection.sendall(head)
    # The server handles the disconnect before it responds to the next request.
    with IpfsClient(server.api) as client:
        client.add(b"other")
    assert count_blocks(store) == 1
    assert store.pins() == {Cid.of(Multicodec.RAW, b"other")}


def test_idle_connections_do_not_block_the_server(server, client):
    cid = client.add(b"still here")
    with ExitStack() as stack:
        left = []
        for _ in range(MAX_CONNECTIONS + 50):
            left.append(stack.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=10)))
            left[-1].sendall(b"POST /api/v0/version HTTP/1.1\r\nHost: ")
        for _ in range(2):  # the first may be accepted together with some idle connections
            with IpfsClient(server.api, timeout=20) as newcomer:
                assert newcomer.cat(cid) == b"still here"
        ended, _, _ = select.select(left, [], [], 0)
        assert len(ended) >= 50


def test_listing_a_directory_downloads_a_bounded_amount(client, monkeypatch):
    """A sponsor hides data in the root blocks of its program's files, which validators list before they accept."""
    entry = import_with_wrapped_leaves(bytes(CHUNK_BYTES), client.put_block)
    root = unixfs.put_directory({str(name): entry for name in range(200)}, client.put_block).cid
    fetch = mock.Mock(wraps=client.block)
    monkeypatch.setattr(client, "block", fetch)
    with pytest.raises(TooLargeError):
        client.ls(root)
    assert fetch.call_count < 40
