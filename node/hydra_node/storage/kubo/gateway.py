"""A trustless gateway client (specs.ipfs.tech/http-gateways/trustless-gateway) that verifies each raw block."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from types import TracebackType
from typing import Any, Self
from urllib.parse import urlsplit

import requests

from hydra_node.storage.errors import ContentNotFoundError, StorageUnavailableError, TooLargeError
from hydra_node.storage.ipld import dag, unixfs
from hydra_node.storage.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.storage.kubo.client import DEFAULT_MAX_BYTES

RAW_BLOCK = "application/vnd.ipld.raw"
DEFAULT_TIMEOUT = 30.0
_MAX_CONCURRENCY = 8
_READ_BYTES = 64 * 1024
_NOT_FOUND = (404, 410)


class Gateway:
    """A thread-safe, read-only, uncached alternative to `IpfsClient` for a URL such as "https://ipfs.io".

    `timeout` is in seconds per block. Reads raise StorageUnavailableError if the gateway is unreachable,
    ContentNotFoundError if it lacks the content, and CorruptBlockError if verification fails.
    """

    def __init__(self, url: str, *, timeout: float = DEFAULT_TIMEOUT) -> None:
        if urlsplit(url).scheme not in ("http", "https") or not urlsplit(url).hostname:
            raise StorageUnavailableError(f"{url!r} is not a gateway URL", expected="a URL such as https://ipfs.io")
        self.url = url.rstrip("/")
        self.timeout = timeout
        self._local = threading.local()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close this thread's connection. Other connections close when their threads exit."""
        if session := getattr(self._local, "session", None):
            session.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without open connections."""
        return partial(type(self), self.url, timeout=self.timeout), ()

    def block(self, cid: Cid) -> bytes:
        try:
            with self._session().get(
                f"{self.url}/ipfs/{cid}",
                params={"format": "raw"},
                headers={"Accept": RAW_BLOCK},
                timeout=self.timeout,
                stream=True,
            ) as response:
                if response.status_code in _NOT_FOUND:
                    raise ContentNotFoundError(f"{self.url} does not have {cid}", remedy="try another gateway")
                if response.status_code != requests.codes.ok:
                    raise StorageUnavailableError(
                        f"{self.url} returned HTTP {response.status_code} for {cid}", remedy="try later"
                    )
                data = _read_block(cid, response)
        except requests.RequestException as error:
            raise StorageUnavailableError(
                f"the gateway {self.url} cannot be read ({type(error).__name__})", remedy="check the address"
            ) from error
        cid.verify(data)
        return data

    def cat(self, cid: Cid, max_bytes: int = DEFAULT_MAX_BYTES) -> bytes:
        """Return a file's contents. Raises TooLargeError if it exceeds `max_bytes`."""
        data = bytearray()
        walk = unixfs.FileWalk(cid, max_bytes)
        in_flight: dict[Cid, Future[bytes]] = {}
        pool = ThreadPoolExecutor(_MAX_CONCURRENCY, thread_name_prefix="gateway")
        try:
            while (wanted := walk.wanted) is not None:
                for each in walk.upcoming(_MAX_CONCURRENCY):
                    if each not in in_flight:
                        in_flight[each] = pool.submit(self.block, each)
                data += walk.feed(in_flight.pop(wanted).result())
        finally:
            pool.shutdown(cancel_futures=True)
        return bytes(data)

    def get_node(self, cid: Cid) -> dag.Node:
        return dag.decode(self.block(cid))

    def _session(self) -> requests.Session:
        session: requests.Session | None = getattr(self._local, "session", None)
        if session is None:
            session = self._local.session = requests.Session()
        return session


def _read_block(cid: Cid, response: requests.Response) -> bytes:
    data = bytearray()
    for piece in response.iter_content(_READ_BYTES):
        data += piece
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError(f"gateway block {cid} is too large", expected=f"at most {MAX_BLOCK_BYTES} bytes")
    return bytes(data)
