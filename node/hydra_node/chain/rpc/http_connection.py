"""Carry JSON-RPC requests over HTTP, with bounds on their time and on the size of their responses."""

import logging
import threading
import time
from contextvars import ContextVar
from http import HTTPStatus
from typing import Any
from urllib.parse import SplitResult, urlsplit

import requests
import urllib3
from requests.adapters import HTTPAdapter

from hydra_node.chain.rpc.errors import NoResponseError
from hydra_node.chain.rpc.transport import IDLE_CONNECTIONS, MAX_RESPONSE_BYTES, MIN_BYTES_PER_SECOND, RpcEndpoint
from hydra_node.errors import HydraError

MAX_RETRY_AFTER = 10
_READ_BYTES = 2**16
_LOOPBACK = frozenset({"localhost", "127.0.0.1", "::1"})

# These loggers print URLs, which often contain an API key. They are muted only during this module's requests.
_in_request = ContextVar("in_rpc_request", default=False)
for _name in ("urllib3.connectionpool", "urllib3.connection"):
    logging.getLogger(_name).addFilter(lambda _record: not _in_request.get())


class HttpEndpoint(RpcEndpoint):
    """An Ethereum JSON-RPC server at one HTTP or HTTPS `url`. Raises `HydraError` if the URL is malformed."""

    def __init__(self, url: str) -> None:
        super().__init__(_redact(url))
        parts = _split(url)
        if parts is None or parts.scheme not in {"http", "https"} or not parts.hostname:
            raise HydraError(f"invalid RPC URL {self.name!r}", expected='one like "http://127.0.0.1:8545"')
        self._url = url
        self._host = parts.hostname
        self._local = threading.local()
        # Shared, or each of a daemon's hundreds of threads would keep a connection open.
        self._connections = HTTPAdapter(pool_maxsize=IDLE_CONNECTIONS)
        self._is_direct = self._host in _LOOPBACK  # HTTP_PROXY does not apply to a local chain

    def attempt(self, method: str, params: Any, timeout: float) -> Any:
        try:
            return super().attempt(method, params, timeout)
        except NoResponseError as error:
            proxy = self._proxy()
            if proxy:  # a refusal, a timeout or an error page may be the proxy's, while the chain is well
                error.what += f" via the proxy {proxy}"
                error.remedy = f"check HTTP_PROXY and HTTPS_PROXY, or set NO_PROXY={self._host}"
            raise

    def _proxy(self) -> str:
        """Return the proxy that HTTP_PROXY or the system's settings select, without its credentials, or ""."""
        if self._is_direct:
            return ""
        proxies = requests.utils.get_environ_proxies(self._url)
        return _redact(requests.utils.select_proxy(self._url, proxies) or "")

    def _post(self, body: str, timeout: float) -> tuple[int, bytes]:
        if not hasattr(self._local, "session"):
            self._local.session = requests.Session()
            for scheme in ("http://", "https://"):
                self._local.session.mount(scheme, self._connections)
            self._local.session.trust_env = not self._is_direct
            self._local.session.headers["Content-Type"] = "application/json"
        deadline = time.monotonic() + timeout
        token = _in_request.set(True)
        try:
            with self._local.session.post(self._url, body, timeout=timeout, stream=True) as response:
                if response.status_code == HTTPStatus.TOO_MANY_REQUESTS:
                    raise NoResponseError("HTTP status 429", arrived=False, retry_after=_retry_after(response))
                return response.status_code, _read(response, deadline)
        except (OSError, ValueError, urllib3.exceptions.HTTPError) as failure:
            raise self._describe(failure) from None
        finally:
            _in_request.reset(token)

    def _describe(self, error: Exception) -> NoResponseError:
        """Name a failure without the library's message, which contains the URL."""
        if isinstance(error, requests.Timeout | urllib3.exceptions.ReadTimeoutError):
            return NoResponseError("timeout", timed_out=True)
        if isinstance(error, requests.exceptions.SSLError):
            return NoResponseError("the TLS handshake or certificate check failed")
        if "NameResolutionError" in repr(error):
            return NoResponseError(f"cannot resolve host {self._host!r}", arrived=False)
        if "NewConnectionError" in repr(error):
            return NoResponseError("connection refused", arrived=False)
        return NoResponseError("connection lost")


def _read(response: requests.Response, deadline: float) -> bytes:
    """Read a body. The socket's timeout alone would let one that trickles in take for ever."""
    body = bytearray()
    while chunk := response.raw.read1(_READ_BYTES, decode_content=True):
        body += chunk
        if len(body) > MAX_RESPONSE_BYTES:
            raise NoResponseError(f"the response exceeds {MAX_RESPONSE_BYTES} bytes")
        if time.monotonic() > deadline + len(body) / MIN_BYTES_PER_SECOND:
            raise NoResponseError("timeout", timed_out=True)
    return bytes(body)


def _retry_after(response: requests.Response) -> int:
    seconds = response.headers.get("Retry-After", "")
    return min(int(seconds), MAX_RETRY_AFTER) if seconds.isdecimal() else 0


def _redact(url: str) -> str:
    """Return the URL without credentials, path and query, any of which may be secret."""
    if not set(url) & set("@/?#"):
        return url[:80]
    parts = _split(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}" if parts and parts.netloc else "(redacted URL)"


def _split(url: str) -> SplitResult | None:
    try:
        parts = urlsplit(url)
        _ = parts.port  # validates the range
    except ValueError:
        return None
    return parts
