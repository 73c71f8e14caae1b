"""Reads through an untrusted HTTP gateway."""

import random
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import ContentNotFoundError, CorruptBlockError, StorageUnavailableError, TooLargeError
from hydra_node.storage.ipld import dag
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.unixfs import import_file
from hydra_node.storage.kubo.gateway import RAW_BLOCK, Gateway

FILE = random.Random(7).randbytes(900_000)


class Handler(BaseHTTPRequestHandler):
    """A trustless gateway backed by `blocks`."""

    blocks: dict[str, bytes]

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        assert query == "format=raw" and self.headers["Accept"] == RAW_BLOCK
        block = self.blocks.get(path.removeprefix("/ipfs/"))
        self.send_response(200 if block is not None else 404)
        self.send_header("Content-Length", str(len(block or b"")))
        self.end_headers()
        self.wfile.write(block or b"")

    def log_message(self, *_arguments: object) -> None: ...


@pytest.fixture
def blocks() -> dict[str, bytes]:
    return {}


@pytest.fixture
def gateway(blocks: dict[str, bytes]) -> Iterator[Gateway]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("Bound", (Handler,), {"blocks": blocks}))
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        with Gateway(f"http://127.0.0.1:{server.server_port}/") as client:
            yield client
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture
def file(blocks: dict[str, bytes], tmp_path) -> Cid:
    store = BlockStore(tmp_path)
    with store.batch() as batch, (tmp_path / "file").open("w+b") as stream:
        stream.write(FILE)
        stream.seek(0)
        root = import_file(stream, batch.put)
    blocks.update({str(cid): store.get(cid) for cid in store.walk(root)})
    return root


def test_a_file_and_a_document_are_read(gateway, blocks, file):
    assert gateway.cat(file) == FILE
    data = dag.encode({"file": file})
    blocks[str(document := Cid.of(Codec.DAG_CBOR, data))] = data
    assert gateway.get_node(document) == {"file": file}


def test_a_changed_byte_is_caught(gateway, blocks, file):
    leaf = list(blocks)[-1]
    blocks[leaf] = blocks[leaf][:-1] + b"?"
    with pytest.raises(CorruptBlockError):
        gateway.cat(file)


def test_missing_or_oversized_content_raises(gateway, blocks, file):
    with pytest.raises(TooLargeError):
        gateway.cat(file, 1000)
    del blocks[list(blocks)[-1]]
    with pytest.raises(ContentNotFoundError, match="does not have"):
        gateway.cat(file)


def test_invalid_gateway_raises():
    for url in ("ftp://example", "nonsense", "http://127.0.0.1:1"):
        with pytest.raises(StorageUnavailableError, match=url), Gateway(url) as client:
            client.block(Cid.of(Codec.RAW, b""))
