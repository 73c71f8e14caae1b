"""A verifying Kubo RPC client built on `ipfshttpclient`."""

import io
import ipaddress
import logging
import os
import re
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, BinaryIO, NamedTuple, Self
from urllib.parse import urlsplit

import ipfshttpclient
import requests
from ipfshttpclient import client as ipfs_versions
from ipfshttpclient import exceptions as ipfs_errors
from ipfshttpclient.http_common import multiaddr_to_url_data

from hydra_node.ipfs.disk import atomic_create
from hydra_node.ipfs.errors import (
    ContentNotFoundError,
    StorageError,
    StorageUnavailableError,
    TooLargeError,
    UnreadableFileError,
)
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Codec
from hydra_node.ipfs.ipld.filesystem import import_tree, walk_tree
from hydra_node.ipfs.ipld.unixfs import Kind

DEFAULT_TIMEOUT = 60.0
DEFAULT_MAX_BYTES = 256 * 1024 * 1024
_TIMEOUT_MARGIN = 5.0
"""Seconds added to the socket timeout, so that the daemon can report its own timeout first."""
_SEND_BYTES = 256 * 1024
_NOT_FOUND = ("not found", "could not find", "no link named")
_TESTED_KUBO = re.compile(r"0\.40\.\d+")
_log = logging.getLogger(__name__)

# ipfshttpclient passes a deprecated option to urllib3, and users cannot act on the warning.
warnings.filterwarnings("ignore", message="The 'strict' parameter is no longer needed", category=FutureWarning)
_CODEC_NAMES = {Codec.RAW: "raw", Codec.DAG_PB: "dag-pb", Codec.DAG_CBOR: "dag-cbor"}


class DirectoryEntry(NamedTuple):
    """An entry returned by `ls`. For files, `size` is the content size in bytes."""

    name: str
    cid: Cid
    size: int
    kind: Kind


class _StallTimer:
    """Fails a transfer that gains less than one full block in `seconds`, so that tiny blocks cannot prolong it."""

    def __init__(self, cid: Cid, seconds: float, expired: Callable[[], bool] = lambda: False) -> None:
        self._cid, self.seconds, self._expired = cid, seconds, expired
        self.reset()

    def reset(self) -> None:
        self._received, self._deadline = 0, time.monotonic() + self.seconds

    def advance(self, size: int) -> None:
        self._received += size
        if self._received >= unixfs.CHUNK_BYTES:
            self.reset()
        if time.monotonic() > self._deadline or self._expired():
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
        offline: Forbid a Kubo daemon to search its network for missing blocks.

    Raises:
        StorageUnavailableError: From any request, if the local node is unreachable or too slow.
        ContentNotFoundError: From any request, if the local node works but no peer provided the content.
    """

    def __init__(self, api: str, *, timeout: float = DEFAULT_TIMEOUT, offline: bool = False) -> None:
        self.api, self._given, url = _multiaddr(api), api, urlsplit(api)
        self._auth = (url.username, url.password) if url.password else None
        self._offline = offline
        self.timeout = timeout
        self._local = threading.local()
        self._clients: list[Any] = []
        self._lock = threading.Lock()
        self._version_checked = False

    def close(self) -> None:
        """Close the connections of all threads; the client may be used again."""
        with self._lock:
            for client in self._clients:
                client.close()
            self._clients.clear()
            self._local = threading.local()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without open connections."""
        return partial(type(self), self._given, timeout=self.timeout, offline=self._offline), ()

    # Content

    def add(self, content: bytes | Path | Iterable[memoryview], *, pin: bool = True) -> Cid:
        """Store content durably as UnixFS and return its root CID.

        Args:
            content: Bytes, the path of a file or directory, or chunks of a file to stream one at a time.
            pin: Pin the content recursively.
        """
        options = {"cid-version": "1", "raw-leaves": "true", "pin": _format_bool(pin)}
        if isinstance(content, bytes):
            expected = unixfs.cid_of(content)
            send = partial(_add_bytes, content)
        elif isinstance(content, Path):
            expected = _cid_of_path(content)
            send = partial(_add_path, content)
        else:
            return self._add_chunks(content, options)
        _check_cid(expected, self._call(f"add {expected}", self.timeout, send, options, streamed=True))
        return expected

    def _add_chunks(self, chunks: Iterable[memoryview], options: dict[str, str]) -> Cid:
        writer = unixfs.FileWriter(lambda _cid, _block: None)

        def hash_chunks() -> Iterator[bytes]:
            for chunk in chunks:
                view = memoryview(chunk).cast("B")
                for at in range(0, len(view), unixfs.CHUNK_BYTES):
                    writer.write(data := bytes(view[at : at + unixfs.CHUNK_BYTES]))
                    yield data

        response = self._call("add a file", self.timeout, partial(_add_bytes, hash_chunks()), options, streamed=True)
        expected = writer.finish().cid
        _check_cid(expected, response)
        return expected

    def cat(
        self,
        cid: Cid,
        max_bytes: int = DEFAULT_MAX_BYTES,
        *,
        timeout: float | None = None,
        expired: Callable[[], bool] = lambda: False,
    ) -> bytes:
        """Return the verified contents of the UnixFS file `cid`.

        Args:
            expired: Polled as data arrives. Returning True abandons the transfer with ContentNotFoundError.

        Raises:
            TooLargeError: The file exceeds `max_bytes`.
            MalformedNodeError: `cid` is not a valid UnixFS file.
            CorruptBlockError: The node returned data that does not match the CID.
        """
        buffer = io.BytesIO()
        self._read(cid, buffer, max_bytes, _StallTimer(cid, self._seconds(timeout), expired))
        return buffer.getvalue()

    def get(self, cid: Cid, path: Path, max_bytes: int) -> None:
        """Stream a verified file or directory of at most `max_bytes` in total to the new `path`, atomically.

        Raises the same errors as `cat`, and UnreadableFileError if `path` exists.
        """
        with atomic_create(path) as temporary:
            for file_cid, target in walk_tree(cid, self.block, temporary):
                with target.open("xb") as file:
                    self._read(file_cid, file, max_bytes, _StallTimer(cid, self.timeout))
                    max_bytes -= file.tell()
                    file.flush()
                    os.fsync(file.fileno())

    def _read(self, cid: Cid, file: BinaryIO, max_bytes: int, timer: _StallTimer) -> None:
        walk = unixfs.FileWalk(cid, max_bytes)
        head = walk.feed(self.block(cid, timeout=timer.seconds))
        if walk.wanted is not None and self._stream(cid, file, max_bytes, timer):
            return
        # A failed stream does not say whether the node or a peer is at fault. Single blocks do.
        file.seek(0)
        file.truncate()
        file.write(head)
        timer.reset()
        while walk.wanted is not None:
            timer.advance(file.write(walk.feed(self.block(walk.wanted, timeout=timer.seconds))))

    def _stream(self, cid: Cid, file: BinaryIO, max_bytes: int, timer: _StallTimer) -> bool:
        """Copy a file in one request. Return False if it was interrupted, corrupt or chunked differently."""
        writer = unixfs.FileWriter(lambda _cid, _block: None, raw_leaves=cid.version == 1, version=cid.version)

        def copy(client: Any, **kwargs: Any) -> None:
            with client.cat(str(cid), stream=True, **kwargs) as chunks:
                for chunk in chunks:
                    if file.tell() + len(chunk) > max_bytes:
                        return
                    writer.write(chunk)
                    timer.advance(file.write(chunk))

        try:
            self._call(f"cat {cid}", timer.seconds, copy, streamed=True)
        except (StorageUnavailableError, ContentNotFoundError) as error:
            _log.debug("continuing block by block: %s", error)
            return False
        return writer.finish().cid == cid

    def ls(self, cid: Cid) -> list[DirectoryEntry]:
        """Return a directory's entries in name order, or an empty list for a file."""
        response = self._call(
            f"ls {cid}", self.timeout, lambda client, **kwargs: client.ls(str(cid), **kwargs).as_json()
        )
        try:
            return [
                DirectoryEntry(link["Name"], Cid.parse(link["Hash"]), link["Size"], Kind(link["Type"]))
                for link in response["Objects"][0]["Links"]
            ]
        except (LookupError, TypeError, ValueError) as error:
            raise StorageUnavailableError(f"ls {cid}: malformed response", expected="Kubo's format") from error

    # Blocks and nodes

    def put_node(self, node: dag.Node, *, pin: bool = True) -> Cid:
        """Store a dag-cbor node of at most 2 MiB and return its CID. `Cid` values become links."""
        data = dag.encode(node)
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError(f"node of {len(data)} bytes is too large", expected=f"at most {MAX_BLOCK_BYTES}")
        return self.put_block(Cid.of(Codec.DAG_CBOR, data), data, pin=pin)

    def get_node(self, cid: Cid, *, timeout: float | None = None) -> dag.Node:
        """Return a verified, decoded dag-cbor node. Raises CorruptBlockError or MalformedNodeError."""
        return dag.decode(self.block(cid, timeout=timeout))

    def put_block(self, cid: Cid, data: bytes, *, pin: bool = False) -> Cid:
        """Store a block and return its CID. Raises CorruptBlockError if `data` does not match `cid`."""
        cid.verify(data)

        def send(client: Any, **kwargs: Any) -> Any:
            return client.block.put(io.BytesIO(data), **kwargs)["Key"]

        options = {"cid-codec": _CODEC_NAMES[cid.codec], "mhtype": "sha2-256", "pin": _format_bool(pin)}
        _check_cid(cid, self._call(f"block put {cid}", self.timeout, send, options))
        return cid

    def block(self, cid: Cid, *, timeout: float | None = None) -> bytes:
        """Return a verified block. Raises CorruptBlockError."""
        deadline = time.monotonic() + self._seconds(timeout)

        def read(client: Any, **kwargs: Any) -> bytes:
            return _collect(cid, client.block.get(str(cid), stream=True, **kwargs), MAX_BLOCK_BYTES, deadline)

        data: bytes = self._call(f"block get {cid}", timeout, read)
        cid.verify(data)
        return data

    # Pins

    def pin(self, cid: Cid, *, max_bytes: int = 0, name: str = "", timeout: float | None = None) -> None:
        """Pin content recursively, fetching any missing blocks.

        The embedded node stops soon after `max_bytes`. Only Kubo records the pin's `name`.
        """
        timer = _StallTimer(cid, self._seconds(timeout))

        def follow(client: Any, **kwargs: Any) -> None:
            blocks, pinned = 0, False
            with client._client.request("/pin/add", (str(cid),), decoder="json", stream=True, **kwargs) as updates:
                for update in updates:
                    if not (pinned := bool(update.get("Pins"))):
                        before, blocks = blocks, update.get("Progress", 0)
                        timer.advance((blocks - before) * unixfs.CHUNK_BYTES)
            if not pinned:
                raise StorageUnavailableError(f"pin {cid}: the storage node did not confirm the pin")

        options = {"progress": "true", "max-bytes": str(max_bytes)} | ({"name": name} if name else {})
        self._call(f"pin {cid}", timeout, follow, options, streamed=True)

    def publish(self, cid: Cid) -> None:
        """Mark stored content as public, so that a node with a Kubo daemon copies it there in the background."""

        def send(client: Any, **kwargs: Any) -> None:
            client._client.request("/routing/provide", (str(cid),), **kwargs)

        self._call(f"publish {cid}", self.timeout, send)

    def unpin(self, cid: Cid) -> None:
        """Remove a pin, allowing garbage collection.

        Raises:
            StorageError: `cid` is not pinned.
        """
        self._call(f"unpin {cid}", self.timeout, lambda client, **kwargs: client.pin.rm(str(cid), **kwargs))

    def named_pins(self, part: str) -> dict[str, str]:
        """Return the names of Kubo's recursive pins that contain `part`, by CID. Hydra may not support those CIDs."""

        def read(client: Any, **kwargs: Any) -> dict[str, str]:
            pins = client.pin.ls(type="recursive", **kwargs).as_json().get("Keys") or {}
            return {cid: pin.get("Name", "") for cid, pin in pins.items()}

        names: dict[str, str] = self._call("pin ls", self.timeout, read, {"name": part})
        return names

    def version(self) -> str:
        """Return the node's version. Also useful as a health check."""
        return str(self._call("version", self.timeout, lambda client, **kwargs: client.version(**kwargs)["Version"]))

    # Calls

    def _seconds(self, timeout: float | None) -> float:
        return self.timeout if timeout is None else timeout

    def _call(
        self,
        operation: str,
        timeout: float | None,
        call: Callable[..., Any],
        options: dict[str, str] | None = None,
        *,
        streamed: bool = False,
    ) -> Any:
        """Run `call(client, opts=..., timeout=...)` on this thread's connection and translate its errors.

        A `streamed` call has no overall deadline, only the socket's timeout for each read and write.
        """
        seconds = self._seconds(timeout)
        # The daemon times out before the socket does, so that it can still send an error response.
        deadline = {} if streamed else {"timeout": f"{seconds:.3f}s"}
        offline = {"offline": "true"} if self._offline else {}
        kwargs = {"timeout": seconds + _TIMEOUT_MARGIN, "opts": {**(options or {}), **deadline, **offline}}
        with _translate_errors(operation, self.api):
            return call(self._client(), **kwargs)

    def _client(self) -> Any:
        client = getattr(self._local, "client", None)
        if client is None:
            # Avoid `ipfshttpclient.connect`, which fails on versions it cannot parse.
            client = ipfshttpclient.Client(
                self.api, session=True, chunk_size=_SEND_BYTES, timeout=self.timeout, auth=self._auth
            )
            _ignore_proxies(client)
            self._local.client = client
            with self._lock:
                self._clients.append(client)
        if not self._version_checked:
            _warn_if_unsupported(str(client.version()["Version"]))
            self._version_checked = True
        return client


def check_api_address(api: str) -> str:
    """Return an RPC address as a multiaddr, without connecting. Raises StorageUnavailableError if it is malformed."""
    with _translate_errors("parse", api):
        try:
            multiaddr_to_url_data(address := _multiaddr(api), "")
        except ValueError as error:
            raise ipfs_errors.AddressError(api) from error
    return address


def _add_bytes(content: bytes | Iterator[bytes], client: Any, **kwargs: Any) -> str:
    return str(client.add_bytes(content, **kwargs))


def _add_path(path: Path, client: Any, **kwargs: Any) -> str:
    options: dict[str, str] = kwargs.pop("opts")
    pin = options["pin"] == "true"
    response = client.add(str(path), recursive=True, cid_version=1, raw_leaves=True, pin=pin, opts=options, **kwargs)
    return str((response[-1] if isinstance(response, list) else response)["Hash"])


def _cid_of_path(path: Path) -> Cid:
    def discard(_cid: Cid, _block: bytes) -> None: ...

    try:
        return import_tree(path, discard).cid
    except OSError as error:
        raise UnreadableFileError(
            f"{path} cannot be read ({error.strerror or error})", remedy="check the path"
        ) from error


def _collect(cid: Cid, stream: Any, max_bytes: int, deadline: float) -> bytes:
    """Read a streamed response, enforcing the size limit and the deadline."""
    data = bytearray()
    with stream as chunks:
        for chunk in chunks:
            data += chunk
            if len(data) > max_bytes:
                raise TooLargeError(f"{cid} is too large", expected=f"at most {max_bytes} bytes")
            if time.monotonic() > deadline:
                raise StorageUnavailableError(f"timed out while receiving {cid}", remedy="increase the timeout")
    return bytes(data)


def _check_cid(expected: Cid, response: object) -> None:
    if str(response) != str(expected):
        raise StorageError(
            f"the storage node stored {response}",
            expected=str(expected),
            remedy="do not change files while adding them",
        )


@contextmanager
def _translate_errors(operation: str, api: str) -> Iterator[None]:
    try:
        yield
    except ipfs_errors.ErrorResponse as error:
        message = str(error)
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
        raise StorageUnavailableError(
            f"{operation}: request to {api} failed ({_first_line(error)})", remedy="check that it is running"
        ) from error


def _warn_if_unsupported(version: str) -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            ipfs_versions.assert_version(version)
        except ValueError:
            _log.warning("cannot parse storage node version %r; continuing", version)
    if caught and not _TESTED_KUBO.fullmatch(version):
        _log.warning("storage node version %s is not supported by ipfshttpclient; continuing", version)


def _ignore_proxies(client: Any) -> None:
    """Bypass HTTP_PROXY. ipfshttpclient has no option for this and would read the environment on every call."""
    client._client._session.trust_env = False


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


def _format_bool(flag: bool) -> str:
    return "true" if flag else "false"


def _first_line(error: Exception) -> str:
    return (str(error) or type(error).__name__).splitlines()[0]
