"""Reading through any IPFS HTTP gateway, which is believed nothing: every block is fetched alone and hashed.

Source: the trustless gateway specification (specs.ipfs.tech/http-gateways/trustless-gateway), raw blocks.
"""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from types import TracebackType
from typing import Any, Self
from urllib.parse import urlsplit

import requests

from hydra_node.storage.errors import ContentNotFoundError, StorageUnavailableError, TooLargeError
from hydra_node.storage.ipld import dag, unixfs
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.ipld.layout import MAX_BLOCK_BYTES
from hydra_node.storage.kubo.client import DEFAULT_MAX_BYTES

RAW_BLOCK = "application/vnd.ipld.raw"
DEFAULT_TIMEOUT = 30.0
_AT_ONCE = 8
_READ_BYTES = 64 * 1024
_GONE = (404, 410)


class Gateway:
    """Reads like an `IpfsClient`, from a URL such as "https://ipfs.io"; stores nothing. Several threads may use one.

    `timeout` is for one block, in seconds. Every method raises StorageUnavailableError when the gateway does not answer,
    ContentNotFoundError when it does not have the content, CorruptBlockError when it sends other bytes.
    """

    def __init__(self, url: str, *, timeout: float = DEFAULT_TIMEOUT) -> None:
        if urlsplit(url).scheme not in ("http", "https") or not urlsplit(url).hostname:
            raise StorageUnavailableError(f"{url!r} is no gateway", expected="a URL such as https://ipfs.io")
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
        """Close this thread's connection; those of others end with them."""
        if session := getattr(self._local, "session", None):
            session.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy in another process has connections of its own."""
        return partial(type(self), self.url, timeout=self.timeout), ()

    def block(self, cid: Cid) -> bytes:
        """One block, verified."""
        try:
            with self._session().get(
                f"{self.url}/ipfs/{cid}",
                params={"format": "raw"},
                headers={"Accept": RAW_BLOCK},
                timeout=self.timeout,
                stream=True,
            ) as answer:
                if answer.status_code in _GONE:
                    raise ContentNotFoundError(f"{self.url} does not have {cid}", remedy="try another gateway")
                if answer.status_code != requests.codes.ok:
                    raise StorageUnavailableError(
                        f"{self.url} answered {answer.status_code} for {cid}", remedy="try later"
                    )
                data = _bounded(cid, answer)
        except requests.RequestException as error:
            raise StorageUnavailableError(
                f"the gateway {self.url} cannot be read ({type(error).__name__})", remedy="check the address"
            ) from error
        cid.verify(data)
        return data

    def cat(self, cid: Cid, max_bytes: int = DEFAULT_MAX_BYTES) -> bytes:
        """A file's bytes. Raises TooLargeError beyond `max_bytes`."""
        data = bytearray()
        walk = unixfs.FileWalk(cid, max_bytes)
        coming: dict[Cid, Future[bytes]] = {}
        pool = ThreadPoolExecutor(_AT_ONCE, thread_name_prefix="gateway")
        try:
            while (wanted := walk.wanted) is not None:
                for each in walk.upcoming(_AT_ONCE):
                    if each not in coming:
                        coming[each] = pool.submit(self.block, each)
                data += walk.feed(coming.pop(wanted).result())
        finally:
            pool.shutdown(cancel_futures=True)
        return bytes(data)

    def get_node(self, cid: Cid) -> dag.Node:
        """A dag-cbor node. Raises MalformedNodeError."""
        return dag.decode(self.block(cid))

    def _session(self) -> requests.Session:
        session: requests.Session | None = getattr(self._local, "session", None)
        if session is None:
            session = self._local.session = requests.Session()
        return session


def _bounded(cid: Cid, answer: requests.Response) -> bytes:
    data = bytearray()
    for piece in answer.iter_content(_READ_BYTES):
        data += piece
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError(f"the gateway sends too much for {cid}", expected=f"at most {MAX_BLOCK_BYTES} bytes")
    return bytes(data)
