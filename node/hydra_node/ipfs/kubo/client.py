"""A verifying Kubo RPC client built on `ipfshttpclient`."""

import io
import ipaddress
import re
import threading
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import urlsplit

import ipfshttpclient
import requests
from ipfshttpclient import exceptions as ipfs_errors
from ipfshttpclient.http_common import multiaddr_to_url_data
from ipfshttpclient.multipart import stream_files

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import (
    INVALID_CONTENT,
    ContentNotFoundError,
    StorageError,
    StorageUnavailableError,
    TooLargeError,
)
from hydra_node.ipfs.ipld import dag, large_nodes, unixfs
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_node
from hydra_node.ipfs.ipld.unixfs import UnixfsKind, import_tree

MAX_LISTING_BYTES = 4 * MAX_BLOCK_BYTES  # of the root blocks of a directory's entries, which state their sizes
DEFAULT_TIMEOUT = 60.0
DEFAULT_MAX_BYTES = 256 * 1024 * 1024
_IDLE_CONNECTIONS = 2
_TIMEOUT_MARGIN = 5.0
"""Seconds added to the socket timeout, so that the daemon can report its own timeout first."""
_BLOCKS_PER_REQUEST = 16
_NOT_HIDDEN = re.compile(r"(?!(.*[/\\])?\.)", re.DOTALL)  # the glob "**" would match hidden files in subfolders
_NOT_FOUND = ("not found", "could not find", "no link named")

# ipfshttpclient passes a deprecated option to urllib3, and users cannot act on the warning.
warnings.filterwarnings("ignore", message="The 'strict' parameter is no longer needed", category=FutureWarning)


class DirectoryEntry(NamedTuple):
    """A file or subdirectory in an IPFS directory. For a file, `size` is the size of its content in bytes."""

    name: str
    cid: Cid
    size: int
    kind: UnixfsKind


class _StallTimer:
    """Fails a transfer that gains less than one full block in `seconds`, so that tiny blocks cannot prolong it."""

    def __init__(self, cid: Cid, seconds: float) -> None:
        self._cid = cid
        self._seconds = seconds
        self._reset()

    def _reset(self) -> None:
        self._received = 0
        self._deadline = time.monotonic() + self._seconds

    def advance(self, size: int) -> None:
        self._received += size
        if self._received >= unixfs.CHUNK_BYTES:
            self._reset()
        if time.monotonic() > self._deadline:
            raise ContentNotFoundError(
                f"no peer provided {self._cid} before the deadline", remedy="check that a provider is online"
            )


class IpfsClient:
    """A synchronous, thread-safe client for the embedded node or a Kubo daemon.

    The daemon is untrusted: CIDs of added content are computed locally, and all data read is verified.

    Args:
        api: A multiaddr ("/ip4/127.0.0.1/tcp/5001/http") or URL ("http://[USER:PASSWORD@]127.0.0.1:5001").
        timeout: Seconds allowed without progress, so a transfer of any size completes while data keeps arriving.
            Fetched blocks stay in the store, so repeating a call resumes it. A method's `timeout` overrides it.
        store: The embedded node's store, if the node runs in this process. Single blocks are then read from the store
            directly. A sandbox reads a model block by block, and a request takes far longer than the read.

    Raises:
        StorageUnavailableError: From any request, if the local node is unreachable or too slow.
        ContentNotFoundError: From any request, if the local node works but no peer provided the content.
    """

    def __init__(self, api: str, *, timeout: float = DEFAULT_TIMEOUT, store: BlockStore | None = None) -> None:
        self._store = store
        self.api = _multiaddr(api)  # without the password, so that errors can show it
        self._given = api
        self.timeout = timeout
        self._idle: list[Any] = []
        self._lock = threading.RLock()  # garbage collection can end an abandoned download at any point

    def close(self) -> None:
        """Close the connections that no request is using. The client may be used again."""
        with self._lock:
            while self._idle:
                self._idle.pop().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # Content

    def add(self, content: bytes | Path | Iterable[memoryview], *, pin: bool = True) -> Cid:
        """Store a file or a directory durably in IPFS, and return its root CID.

        Args:
            content: Bytes, the path of a file or directory, or chunks of a file to stream one at a time.
            pin: Whether to protect the content from garbage collection.
        """
        leaves: dict[Cid, bytes] = {}

        def flush() -> None:
            if leaves:
                self.put_blocks(Multicodec.RAW, leaves)
                leaves.clear()

        def put(cid: Cid, block: bytes) -> None:
            if cid.codec is not Multicodec.RAW:
                flush()  # a sandbox may link only to blocks that it has already written
                self.put_block(cid, block)
                return
            leaves[cid] = block
            if len(leaves) == _BLOCKS_PER_REQUEST:
                flush()

        root = _split_into_blocks(content, put)
        flush()
        if pin:
            self.pin(root)
        return root

    def add_by_daemon(self, path: Path) -> Cid:
        """Have a Kubo daemon store and pin a file or folder, as `ipfs add -r --cid-version=1` does, and return its CID.

        Unlike `add`, this leaves out hidden files, takes folders of any size, and trusts the daemon's CID.
        """
        options = self._options(streamed=True)
        with self._connection(f"add {path}") as kubo:
            added = kubo.add(path, recursive=True, pattern=_NOT_HIDDEN, cid_version=1, raw_leaves=True, **options)
        return Cid.parse((added[-1] if isinstance(added, list) else added)["Hash"])

    def cat(self, cid: Cid, max_bytes: int = DEFAULT_MAX_BYTES, *, timeout: float | None = None) -> bytes:
        """Return the verified contents of the UnixFS file `cid`.

        Missing blocks are fetched one after another. To download a large file from several peers at once, `pin` it
        first.

        Raises:
            TooLargeError: The file exceeds `max_bytes`.
            MalformedNodeError: `cid` is not a valid UnixFS file.
            CorruptBlockError: The node returned data that does not match the CID.
        """
        content = io.BytesIO()
        content.writelines(self.chunks(cid, max_bytes, timeout=timeout))
        return content.getvalue()

    def chunks(
        self, cid: Cid, max_bytes: int, *, timeout: float | None = None, get: Callable[[Cid], bytes] | None = None
    ) -> Iterator[bytes]:
        """Yield the verified contents of the UnixFS file `cid`, block by block. Raises as `cat` does.

        The blocks come from `get`, if that is given, and otherwise from the method `block`.
        """
        # Kubo's own `cat` returns only the content, which cannot be verified without knowing how it was chunked.
        walk = unixfs.FileWalk(cid, max_bytes)
        timer = _StallTimer(cid, self._seconds(timeout))
        while walk.wanted is not None:
            chunk = walk.feed(get(walk.wanted) if get else self.block(walk.wanted, timeout=timeout))
            timer.advance(len(chunk))
            yield chunk

    def ls(self, cid: Cid, max_entries: int = unixfs.MAX_LINKS) -> list[DirectoryEntry]:
        """Return a directory's entries in name order, or an empty list for a file. Raises as `cat` does."""
        if cid.codec is not Multicodec.DAG_PB:
            return []
        node = unixfs.read_node(cid, self.block(cid))
        if node.kind is not UnixfsKind.DIRECTORY:
            return []
        if len(node.links) > max_entries:
            raise TooLargeError(f"{cid} has {len(node.links):,} entries", expected=f"at most {max_entries:,}")
        entries = []
        allowance = MAX_LISTING_BYTES
        timer = _StallTimer(cid, self.timeout)
        for link in node.links:
            if link.cid.codec is not Multicodec.DAG_PB:
                entries.append(DirectoryEntry(link.name, link.cid, link.total_size, UnixfsKind.FILE))
                continue
            block = self.block(link.cid)
            timer.advance(len(block))
            allowance -= len(block)
            if allowance < 0:
                raise TooLargeError(
                    f"the entries of {cid} are too large", expected=f"at most {MAX_LISTING_BYTES} bytes"
                )
            child = unixfs.read_node(link.cid, block)
            entries.append(DirectoryEntry(link.name, link.cid, child.size, child.kind))
        return entries

    # Blocks and nodes

    def put_node(self, node: dag.Node, *, pin: bool = True) -> Cid:
        """Store a dag-cbor node of at most 2 MiB and return its CID. `Cid` values become links."""
        data = dag.encode(node)
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError(f"node of {len(data)} bytes is too large", expected=f"at most {MAX_BLOCK_BYTES}")
        return self.put_block(Cid.of(Multicodec.DAG_CBOR, data), data, pin=pin)

    def put_large_node(self, node: Mapping[str, dag.Node], *, keep: Collection[str] = (), pin: bool = True) -> Cid:
        """Store a dag-cbor map that may exceed one block, and return its root's CID. `large_nodes.read` reads it.

        Long lists are moved to further blocks, except those under the keys in `keep`.
        """
        return self.put_node(large_nodes.split(node, partial(self.put_node, pin=False), keep), pin=pin)

    def get_node(self, cid: Cid, *, timeout: float | None = None) -> dag.Node:
        """Fetch the dag-cbor document `cid`, and return it decoded. Raises CorruptBlockError or MalformedNodeError."""
        return decode_node(cid, self.block(cid, timeout=timeout))[0]

    def put_block(self, cid: Cid, data: bytes, *, pin: bool = False) -> Cid:
        """Store a block and return its CID. Raises CorruptBlockError if `data` does not match `cid`."""
        cid.verify(data)
        self.put_blocks(cid.codec, {cid: data})
        if pin:
            self.pin(cid)
        return cid

    def put_blocks(self, codec: Multicodec, blocks: dict[Cid, bytes]) -> None:
        """Store several blocks of one codec in one request, without pinning them."""
        body, headers = stream_files([io.BytesIO(data) for data in blocks.values()], chunk_size=unixfs.CHUNK_BYTES)
        query = {"cid-codec": codec.name.lower().replace("_", "-"), "mhtype": "sha2-256"}
        options = self._options(query=query, streamed=True)
        with self._connection("block put") as kubo:
            lines = kubo._client.request("/block/put", decoder="json", data=body, headers=headers, **options)
            stored = [line["Key"] for line in lines]
        if stored != [str(cid) for cid in blocks]:
            raise StorageError(f"the storage node at {self.api} stored other blocks than it was sent")

    def block(self, cid: Cid, *, timeout: float | None = None) -> bytes:
        """Return the bytes of one block, which the node fetches if necessary.

        Raises CorruptBlockError if they are false.
        """
        if self._store is not None:
            # The store verifies the block, so this shortcut is as safe as a request.
            with suppress(StorageError, OSError):  # the node then fetches the block, or reports the failure
                return self._store.get(cid)
        deadline = time.monotonic() + self._seconds(timeout)
        options = self._options(timeout)
        received = bytearray()
        with self._connection(f"block get {cid}") as kubo, kubo.block.get(str(cid), stream=True, **options) as chunks:
            for chunk in chunks:
                received += chunk
                if len(received) > MAX_BLOCK_BYTES:
                    raise TooLargeError(f"{cid} is too large", expected=f"at most {MAX_BLOCK_BYTES} bytes")
                if time.monotonic() > deadline:
                    raise StorageUnavailableError(f"timed out while receiving {cid}", remedy="increase the timeout")
        data = bytes(received)
        cid.verify(data)
        return data

    # Pins

    def pin(self, cid: Cid, *, max_bytes: int = 0, timeout: float | None = None) -> None:
        """Download whatever is missing of `cid` and its descendants, and protect them from garbage collection.

        The embedded node raises TooLargeError if the distinct blocks exceed `max_bytes`, or are too many for their
        size, however many of them it had before. With `max_bytes` 0, there is no limit.
        """
        timer = _StallTimer(cid, self._seconds(timeout))
        options = self._options(timeout, {"progress": "true", "max-bytes": str(max_bytes)}, streamed=True)
        pinned = False
        blocks = 0
        with (
            self._connection(f"pin {cid}") as kubo,
            kubo._client.request("/pin/add", (str(cid),), decoder="json", stream=True, **options) as updates,
        ):
            for update in updates:
                pinned = bool(update.get("Pins"))
                if not pinned:
                    gained = update.get("Progress", 0) - blocks
                    blocks += gained
                    timer.advance(gained * unixfs.CHUNK_BYTES)
        if not pinned:
            raise StorageUnavailableError(f"pin {cid}: the storage node did not confirm the pin")

    def unpin(self, cid: Cid) -> None:
        """Remove a pin, allowing garbage collection.

        Raises:
            StorageError: `cid` is not pinned.
        """
        with self._connection(f"unpin {cid}") as kubo:
            kubo.pin.rm(str(cid), **self._options())

    def version(self) -> str:
        """Return the version of the IPFS node that this client talks to. It also serves as a health check."""
        with self._connection("version") as kubo:
            return str(kubo.version(**self._options())["Version"])

    # Calls

    def _seconds(self, timeout: float | None) -> float:
        return self.timeout if timeout is None else timeout

    def _options(
        self, timeout: float | None = None, query: dict[str, str] | None = None, *, streamed: bool = False
    ) -> dict[str, Any]:
        """Return the keyword arguments of a request. A `streamed` one has a timeout only for each read and write."""
        seconds = self._seconds(timeout)
        query = dict(query or {})
        if not streamed:
            query["timeout"] = f"{seconds:.3f}s"
        return {"timeout": seconds + _TIMEOUT_MARGIN, "opts": query}

    @contextmanager
    def _connection(self, operation: str) -> Iterator[Any]:
        """Lend an `ipfshttpclient.Client`, and translate its errors."""
        with _translate_errors(operation, self.api):
            with self._lock:
                client = self._idle.pop() if self._idle else self._new_client()
            try:
                yield client
            finally:
                # Not kept for this thread: jobs bring threads of their own, so a node would run out of files.
                with self._lock:
                    self._idle.append(client)
                    if len(self._idle) > _IDLE_CONNECTIONS:
                        self._idle.pop(0).close()

    def _new_client(self) -> Any:
        url = urlsplit(self._given)
        auth = (url.username, url.password) if url.password else None
        # `ipfshttpclient.connect` would refuse the version of a current Kubo.
        client = ipfshttpclient.Client(self.api, session=True, auth=auth)
        client._client._session.trust_env = False  # ignore HTTP_PROXY, for which there is no option
        return client


def check_api_address(api: str) -> str:
    """Check the form of a Kubo RPC address, given as a URL or a multiaddr, and return it as a multiaddr.

    It does not connect. Raises StorageUnavailableError if the address is malformed.
    """
    with _translate_errors("parse", api):
        try:
            address = _multiaddr(api)
            multiaddr_to_url_data(address, "")
        except ValueError as error:
            raise ipfs_errors.AddressError(api) from error
    return address


def _split_into_blocks(content: bytes | Path | Iterable[memoryview], put: unixfs.Put) -> Cid:
    if isinstance(content, Path):
        try:
            return import_tree(content, put).cid
        except OSError as error:
            reason = error.strerror or error
            raise StorageError(f"{content} cannot be read ({reason})", remedy="check the path") from error
    writer = unixfs.FileWriter(put)
    chunks = [memoryview(content)] if isinstance(content, bytes) else content
    for chunk in chunks:
        writer.write(chunk)
    return writer.finish().cid


@contextmanager
def _translate_errors(operation: str, api: str) -> Iterator[None]:
    try:
        yield
    except ipfs_errors.ErrorResponse as error:
        message = str(error)
        for kind in INVALID_CONTENT:
            prefix = f"{kind.__name__}: "
            if message.startswith(prefix):
                raise kind(f"{operation}: {message.removeprefix(prefix)}") from error
        if "deadline exceeded" in message:
            raise ContentNotFoundError(
                f"{operation}: no peer provided it before the deadline", remedy="check that a provider is online"
            ) from error
        if any(sign in message for sign in _NOT_FOUND):
            # The node's message already includes the missing block and a remedy.
            raise ContentNotFoundError(f"{operation}: {message}") from error
        raise StorageError(f"{operation}: the storage node returned an error: {message}") from error
    except ipfs_errors.AddressError as error:
        raise StorageUnavailableError(
            f"{api!r} is not a valid API address", expected="a multiaddr such as /ip4/127.0.0.1/tcp/5001/http"
        ) from error
    except (ipfs_errors.TimeoutError, requests.Timeout) as error:
        raise StorageUnavailableError(f"{operation}: the storage node at {api} timed out") from error
    except ipfs_errors.ConnectionError as error:
        raise StorageUnavailableError(
            f"{operation}: cannot connect to the storage node at {api}", remedy="check that it is running"
        ) from error
    except (ipfs_errors.Error, requests.RequestException, KeyError, AssertionError) as error:
        reason = (str(error) or type(error).__name__).splitlines()[0]
        raise StorageUnavailableError(
            f"{operation}: request to {api} failed ({reason})", remedy="check that it is running"
        ) from error


def _multiaddr(api: str) -> str:
    """Convert an HTTP URL to a multiaddr. Return other strings unchanged."""
    url = urlsplit(api)
    if url.scheme not in ("http", "https") or url.hostname is None:
        return api
    try:
        kind = f"ip{ipaddress.ip_address(url.hostname).version}"
    except ValueError:
        kind = "dns"
    port = url.port or (443 if url.scheme == "https" else 80)
    return f"/{kind}/{url.hostname}/tcp/{port}/{url.scheme}"
