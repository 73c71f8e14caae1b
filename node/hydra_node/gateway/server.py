"""The gateway's HTTP server, which serves the page for phones, and helpers for its URL and its TLS certificate."""

import hashlib
import logging
import ssl
from collections.abc import Iterable
from functools import cached_property, partial
from ipaddress import ip_address
from pathlib import Path

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.errors import HydraError
from hydra_node.gateway.people.access import AccessApi
from hydra_node.gateway.translation import Translation
from hydra_node.p2p.address import default_route_host
from hydra_node.system.logs import log_refusal
from hydra_node.web.server import WebServer

STATIC = Path(__file__).parent / "static"
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; worker-src 'self'; style-src 'self'; "
        "child-src 'self'; frame-src 'none'; "  # before iOS 15.5, child-src governs workers
        "manifest-src 'self'; media-src blob:; "
        "img-src 'self' data: blob:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Permissions-Policy": "microphone=(self)",
    "Cache-Control": "no-cache",
    # Only a page that is isolated from other sites may share memory between threads, and so use several cores.
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Embedder-Policy": "require-corp",
}
_OFFLINE_SUFFIXES = (".js", ".css", ".svg", ".wasm")

_log = logging.getLogger(__name__)


class Gateway(WebServer):
    """The HTTP server of the page on which phones and browsers give data and compute. It sets no cookies.

    Args:
        routes: The API routes, such as those of a `PublicDataApi` and a `ComputeService`.
        public_url: The URL that browsers use, if it has a DNS name or belongs to a reverse proxy.
        behind_proxy: Whether to take the clients' addresses from the header X-Forwarded-For.
        access: Given for the page of a hosted network, whose API then serves only people who show their personal link.
        translation: The page's texts in another language. Without it, the page is in English.
    """

    def __init__(
        self,
        routes: Iterable[web.AbstractRouteDef] = (),
        *,
        public_url: str = "",
        behind_proxy: bool = False,
        access: AccessApi | None = None,
        translation: Translation | None = None,
    ) -> None:
        scripts = {"/static/translation.js": translation.to_module()} if translation else {}
        middlewares: list[Middleware] = [_hide_endpoint]
        if access is not None:
            scripts["/static/site.js"] = b"export const isHosted = true;"
            routes = [*routes, *access.routes()]
            middlewares.append(access.guard)
        # Only a host's page registers this service worker. A public gateway serves it too, because a browser that knows
        # the address as a host's page would otherwise keep showing its cached copy.
        routes = [*routes, web.get("/offline.js", self._serve_worker)]
        self._scripts = scripts
        routes = [*routes, *(web.get(path, partial(_serve_script, each)) for path, each in scripts.items())]
        identify = access.identify if access else None
        super().__init__(
            STATIC, HEADERS, routes, *middlewares, public_url=public_url, behind_proxy=behind_proxy, identify=identify
        )

    async def _serve_worker(self, request: web.Request) -> web.StreamResponse:
        return await _serve_script(self._service_worker, request)

    @cached_property
    def _service_worker(self) -> bytes:
        """The script that starts static/offline.js with the list of files to cache.

        It includes a digest of the page's files and headers, so browsers install it again whenever any of those
        changes.
        """
        files = {f"/static/{name}": each for name, each in self._files.items() if name.endswith(_OFFLINE_SUFFIXES)}
        contents = files | {"/": self._files["index.html"]} | self._scripts
        # The headers count too, because a browser caches them together with the files.
        digest = hashlib.sha256(msgspec.json.encode([contents, HEADERS], order="sorted")).hexdigest()
        shell = msgspec.json.encode({"version": f"hydra-shell-{digest}", "paths": sorted(contents)})
        return b'self.shell = %b; importScripts("/static/offline.js");' % shell


async def _serve_script(script: bytes, _request: web.Request) -> web.StreamResponse:
    return web.Response(body=script, content_type="text/javascript")


@web.middleware
async def _hide_endpoint(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Hide the errors of the chain's RPC endpoint from visitors, because even its host name can hold an API key."""
    try:
        return await handler(request)
    except (RpcError, RpcUnavailableError) as error:
        log_refusal(_log, "a visitor's request failed: %s", error)
        raise web.HTTPServiceUnavailable(text="The gateway cannot reach the chain. Try again in a moment.") from None


def load_certificate(certificate: Path | None, key: Path | None) -> ssl.SSLContext | None:
    """Load a certificate and its private key from PEM files into a TLS context for a server.

    Args:
        certificate: The certificate chain. If both arguments are None, the result is None, which means plain HTTP.
        key: The private key, or None if the certificate's file also holds it.

    Raises:
        HydraError: A file is missing or invalid.
    """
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


def listen_url(host: str, port: int, *, secure: bool) -> str:
    """Return the URL at which browsers reach a server that listens on this IP address and port, with HTTPS if `secure`.

    A wildcard such as 0.0.0.0 is replaced by this machine's address on its default route.
    """
    if ip_address(host).is_unspecified:
        host = default_route_host()
    scheme = "https" if secure else "http"
    name = f"[{host}]" if ":" in host else host
    return f"{scheme}://{name}:{port}/"


def is_loopback(url: str) -> bool:
    """Return whether a URL has a loopback IP address, so that no other device can open it."""
    return "://127." in url or "://[::1]" in url
