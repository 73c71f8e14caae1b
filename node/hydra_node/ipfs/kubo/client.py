"""A verifying Kubo RPC client built on `ipfshttpclient`."""

import io
import ipaddress
import re
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import ipfshttpclient
import requests
from ipfshttpclient import exceptions as ipfs_errors
from ipfshttpclient.http_common import multiaddr_to_url_data
from ipfshttpclient.multipart import stream_files

from hydra_node.ipfs.blocks import DEFAULT_TIMEOUT, Blocks, StallTimer
from hydra_node.ipfs.errors import (
    INVALID_CONTENT,
    ContentNotFoundError,
    StorageError,
    StorageUnavailableError,
    TooLargeError,
)
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Multicodec

_IDLE_CONNECTIONS = 2
_TIMEOUT_MARGIN = 5.0
"""Seconds added to the socket timeout, so that the daemon can report its own timeout first."""
_NOT_HIDDEN = re.compile(r"(?!(.*[/\\])?\.)", re.DOTALL)  # the glob "**" would match hidden files in subfolders
_NOT_FOUND = ("not found", "could not find", "no link named")

# ipfshttpclient passes a deprecated option to urllib3, and users cannot act on the warning.
warnings.filterwarnings("ignore", message="The 'strict' parameter is no longer needed", category=FutureWarning)


class IpfsClient(Blocks):
    """A synchronous, thread-safe client for a Kubo daemon, or for a Hydra node in another process.

    The daemon is untrusted: CIDs of added content are computed locally, and all data read is verified.

    Args:
        api: A multiaddr ("/ip4/127.0.0.1/tcp/5001/http") or URL ("http://[USER:PASSWORD@]127.0.0.1:5001").
        timeout: See `Blocks`.

    Raises:
        StorageUnavailableError: From any request, if the local node is unreachable or too slow.
        ContentNotFoundError: From any request, if the local node works but no peer provided the content.
    """

    def __init__(self, api: str, *, timeout: float = DEFAULT_TIMEOUT) -> None:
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

    def add_by_daemon(self, path: Path) -> Cid:
        """Have a Kubo daemon store and pin a file or folder, as `ipfs add -r --cid-version=1` does, and return its CID.

        Unlike `add`, this leaves out hidden files, takes folders of any size, and trusts the daemon's CID.
        """
        options = self._options(streamed=True)
        with self._connection(f"add {path}") as kubo:
            added = kubo.add(path, recursive=True, pattern=_NOT_HIDDEN, cid_version=1, raw_leaves=True, **options)
        return Cid.parse((added[-1] if isinstance(added, list) else added)["Hash"])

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
        timer = StallTimer(cid, self._seconds(timeout))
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
