"""A whole dashboard: its page, and the node through which it reads jobs and downloads models."""

import asyncio
import contextlib
import ipaddress
import secrets
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from hydra_node.chain.rpc.client import RETRY_SECONDS
from hydra_node.client.client import Client
from hydra_node.dashboard.exports import Exporter
from hydra_node.dashboard.reviews import ReviewDesk
from hydra_node.dashboard.server import Dashboard
from hydra_node.dashboard.view import Watcher
from hydra_node.errors import HydraError
from hydra_node.events import DashboardStarted, Listener
from hydra_node.p2p.host import parse_listen
from hydra_node.roles.sponsor.campaigns.review.ledger import ReviewStore
from hydra_node.session.node import WalletNode
from hydra_node.session.operation import Operation
from hydra_node.system import terminal
from hydra_node.system.spelling import api_function

WEB = "127.0.0.1:8470"
MIN_PASSWORD_LENGTH = 12


@api_function
def run_dashboard(
    client: Client, *, web: str = WEB, password_file: Path | None = None, keystores: Sequence[Path] = ()
) -> Operation[None]:
    """Serve the dashboard in the background until it is canceled. The event `DashboardStarted` has its URL.

    Args:
        client: The dashboard takes over the node of its wallet, which need not exist. Name one that does not train.
        web: HOST:PORT of the page.
        password_file: A file with the page's password, which is required off loopback.
        keystores: The directories of the wallets to show by name. Default: the client's.
    """
    address, port = parse_listen(web)
    password = read_web_password(address, password_file)
    secret = password or secrets.token_urlsafe(24)
    review_key = "" if password else secrets.token_urlsafe(24)
    session = client.session
    wallets = partial(session.wallet_names, keystores)
    home = session.config.home
    chain = session.connect(signing=False, daemon=True)
    reviews = ReviewDesk(ReviewStore.of(home, chain), wallets, review_key)

    async def serve(report: Listener) -> None:
        async with contextlib.AsyncExitStack() as stack:
            host, _ = await stack.enter_async_context(WalletNode(session).exclusive(chain))
            chain.rpc.outages.patience = RETRY_SECONDS  # from now on, the page shows an outage and asks again
            watcher = Watcher(chain, host.ipfs, wallets, home)
            stack.callback(watcher.close)
            exporter = Exporter(chain, host.ipfs, host.directory / "export", home)
            stack.push_async_callback(exporter.aclose)
            server = Dashboard(watcher, exporter, client.volunteer, reviews, secret)
            async with server.running(address, port) as chosen:
                shown = f"[{address}]" if ":" in address else address
                url = f"http://{shown}:{chosen}/" + ("" if password else f"login?secret={secret}")
                text = f"press Ctrl-C to stop; the dashboard is at {url}"
                review_url = "" if password else f"{url}#key={review_key}"
                if password:
                    text += "\nanyone with the password has access; traffic is unencrypted unless you add a TLS proxy"
                else:
                    text += f"\nthe link for sponsors, with which you can also review data, is {review_url}"
                report(DashboardStarted(text, url, review_url))
                await asyncio.Event().wait()

    return session.start(serve, daemon=chain)


def read_web_password(address: str, file: Path | None) -> str:
    """Return the dashboard password, which may be omitted ("") only on loopback. Raises HydraError."""
    content = file.read_bytes() if file else b""
    password = content.decode(terminal.encoding_of(content)).strip()
    if ipaddress.ip_address(address).is_loopback and file is None:
        return ""
    if len(password) < MIN_PASSWORD_LENGTH:
        raise HydraError(
            f"the dashboard at {address} needs a password",
            expected=f"at least {MIN_PASSWORD_LENGTH} characters",
            remedy="pass --web-password-file, or listen on 127.0.0.1",
        )
    return password
