"""The gateway's public page and its address. Its visitors are anonymous, so it has no sessions."""

import logging
import ssl
from collections.abc import Callable, Iterable
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from aiohttp import web
from aiohttp.typedefs import Handler

from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.errors import HydraError
from hydra_node.gateway.translation import Translation
from hydra_node.p2p.address import default_route_host
from hydra_node.system.logs import log_refusal
from hydra_node.web.server import WebServer

STATIC = Path(__file__).parent / "static"
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; worker-src 'self'; style-src 'self'; "
        "manifest-src 'self'; media-src blob:; "
        "img-src 'self' data: blob:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Permissions-Policy": "microphone=(self)",
    "Cache-Control": "no-cache",
    # Only a page that is isolated from other sites may share memory between threads, and so use several cores.
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Embedder-Policy": "require-corp",
}

PASS = "pass"  # noqa: S105  the name of a query parameter and of a cookie
_PASS_SECONDS = 365 * 86_400
Admits = Callable[[str], bool]
"""Returns whether a visitor's pass is valid."""

_log = logging.getLogger(__name__)


class Gateway(WebServer):
    """The page that phones open, with the `routes` of a `DataApi` and a `ComputeService`.

    With `admits`, it serves only visitors who have opened a link with a valid `?pass=`. Without a `translation`, the
    page is in English.
    """

    def __init__(
        self,
        routes: Iterable[web.AbstractRouteDef] = (),
        *,
        public_url: str = "",
        behind_proxy: bool = False,
        admits: Admits | None = None,
        translation: Translation | None = None,
    ) -> None:
        refusal = "This network is private. Ask its host for a link, or for a new one."
        if translation is not None:
            routes = [*routes, web.get("/static/translation.js", partial(_serve_script, translation.to_module()))]
            refusal = translation.words.get(refusal) or refusal  # it is shown in place of the page
        middlewares = [_hide_endpoint]
        if admits is not None:
            middlewares.append(web.middleware(partial(_require_pass, admits, public_url.startswith("https:"), refusal)))
        super().__init__(STATIC, HEADERS, routes, *middlewares, public_url=public_url, behind_proxy=behind_proxy)


async def _serve_script(script: bytes, _request: web.Request) -> web.StreamResponse:
    return web.Response(body=script, content_type="text/javascript")


async def _require_pass(
    admits: Admits, is_https: bool, refusal: str, request: web.Request, handler: Handler
) -> web.StreamResponse:
    """Check the pass in a link, and save it in a cookie, with which the page's own requests are then admitted."""
    if request.path.startswith("/static/"):  # only Hydra's code, some of which browsers fetch without cookies
        return await handler(request)
    in_link = request.query.get(PASS, "")
    if request.path == "/" and admits(in_link):
        response = await handler(request)
        response.set_cookie(PASS, in_link, max_age=_PASS_SECONDS, secure=is_https, httponly=True, samesite="Lax")
        return response
    if not admits(request.cookies.get(PASS, "")):
        raise web.HTTPForbidden(text=refusal)
    return await handler(request)


@web.middleware
async def _hide_endpoint(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Keep an RPC endpoint's errors from visitors, because even its host name can hold an API key."""
    try:
        return await handler(request)
    except (RpcError, RpcUnavailableError) as error:
        log_refusal(_log, "a visitor's request failed: %s", error)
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
        host = default_route_host()
    scheme = "https" if secure else "http"
    name = f"[{host}]" if ":" in host else host
    return f"{scheme}://{name}:{port}/"


def is_loopback(url: str) -> bool:
    """Return whether only this computer can open a `link`."""
    return "://127." in url or "://[::1]" in url
