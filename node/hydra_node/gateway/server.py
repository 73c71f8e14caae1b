"""The gateway's public page and its address. Its visitors are anonymous, so it has no sessions."""

import logging
import socket
import ssl
from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path

from aiohttp import web
from aiohttp.typedefs import Handler

from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.errors import HydraError
from hydra_node.web.server import WebServer

STATIC = Path(__file__).parent / "static"
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; worker-src 'self'; style-src 'self'; "
        "manifest-src 'self'; "
        "img-src 'self' data: blob:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-cache",
    # Only a page that is isolated from other sites may share memory between threads, and so use several cores.
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Embedder-Policy": "require-corp",
}

_log = logging.getLogger(__name__)


class Gateway(WebServer):
    """The page that phones open, with the `routes` of a `DataApi` and a `ComputeService`."""

    def __init__(
        self, routes: Iterable[web.AbstractRouteDef] = (), *, public_url: str = "", behind_proxy: bool = False
    ) -> None:
        super().__init__(STATIC, HEADERS, routes, _hide_endpoint, public_url=public_url, behind_proxy=behind_proxy)


@web.middleware
async def _hide_endpoint(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Keep an RPC endpoint's errors from visitors, because even its host name can hold an API key."""
    try:
        return await handler(request)
    except (RpcError, RpcUnavailableError) as error:
        _log.warning("a visitor's request failed: %s", error)
        raise web.HTTPServiceUnavailable(text="The gateway cannot reach the chain. Try again in a moment.") from None


def load_certificate(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    """Return a TLS context for PEM files, or None if there are none. Raises HydraError."""
    if certificate is None and key is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate or "", key)
    except OSError as error:
        raise HydraError(
            f"cannot load the certificate ({error.strerror})", remedy="pass PEM files as --certificate and --key"
        ) from None
    return context


def link(host: str, port: int, *, secure: bool) -> str:
    """Return the URL of a listen address. For a wildcard, this has the address of the default route."""
    if ip_address(host).is_unspecified:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            # Connecting a UDP socket selects a route and sends nothing.
            host = "127.0.0.1" if probe.connect_ex(("192.0.2.1", 9)) else probe.getsockname()[0]
    scheme = "https" if secure else "http"
    name = f"[{host}]" if ":" in host else host
    return f"{scheme}://{name}:{port}/"


def is_loopback(url: str) -> bool:
    """Return whether only this computer can open a `link`."""
    return "://127." in url or "://[::1]" in url
