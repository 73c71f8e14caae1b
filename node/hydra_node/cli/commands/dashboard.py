"""`hydra-node dashboard`: serve the web dashboard."""

import asyncio
import contextlib
import ipaddress
import os
import secrets
import sys
import webbrowser
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.chain.rpc.client import RETRY_SECONDS
from hydra_node.cli.console.client_options import (
    NodeOptions,
    open_client,
)
from hydra_node.cli.console.options import (
    reject_conflicts,
)
from hydra_node.cli.console.output import Output
from hydra_node.client.config import current
from hydra_node.client.node import Node
from hydra_node.client.session import NoNetworkError
from hydra_node.devnet import network_file
from hydra_node.errors import HydraError
from hydra_node.events import Listener
from hydra_node.p2p.host import parse_listen
from hydra_node.web.dashboard.exports import Exporter
from hydra_node.web.dashboard.server import Dashboard
from hydra_node.web.dashboard.view import Watcher

WEB = "127.0.0.1:8470"
MIN_PASSWORD_LENGTH = 12


@dataclass(frozen=True, kw_only=True)
class DashboardOptions(NodeOptions):
    """The options of the dashboard's node, which belongs to no wallet and so has no `--wallet`."""

    wallet: str = "dashboard"


def dashboard(
    context: typer.Context,
    web: Annotated[str, typer.Option(envvar="HYDRA_WEB", help=f"HOST:PORT of the dashboard. Default: {WEB}.")] = "",
    web_password_file: Annotated[Path | None, typer.Option(help="Password file, required off loopback.")] = None,
    browser: Annotated[bool, typer.Option("--browser/--no-browser", help="Open the dashboard in a browser.")] = True,
    demo: Annotated[Path | None, typer.Option(help="Watch a running demo, given the directory that it prints.")] = None,
    *,
    node: DashboardOptions,
    output: Output,
) -> None:
    """Serve the web dashboard.

    Shows every job and campaign on the chain, and lets you download models.
    Do not share the printed URL: it contains an access token.

    Example: hydra-node dashboard
    """
    address, port = parse_listen(web or current().get("web") or WEB)
    password = read_web_password(address, web_password_file)
    secret = password or secrets.token_urlsafe(24)
    keystores = []
    if demo is not None:
        reject_conflicts(context, "--demo", "rpc", "deployment", "keystore", "bootstrap")
        running = network_file.read(demo)
        if running is None:
            raise NoNetworkError(f"no demo is running in {demo}", remedy="start one: make demo")
        node = replace(node, rpc=running.rpc, deployment=demo / "deployment.json", bootstrap=list(running.bootstrap))
        keystores = sorted(demo.glob("*/keystore"))
    session = open_client(output, node).session
    home = session.config.home
    client = session.connect(signing=False, daemon=True)

    async def serve(_report: Listener) -> None:
        async with contextlib.AsyncExitStack() as stack:
            host, _ = await stack.enter_async_context(Node(session).exclusive(client))
            client.rpc.outages.patience = RETRY_SECONDS  # from now on, the page shows an outage and asks again
            watcher = Watcher(client, host.ipfs, keystores or [session.keystore], home)
            stack.callback(watcher.close)
            exporter = Exporter(client, host.ipfs, host.directory / "export", home)
            stack.push_async_callback(exporter.aclose)
            server = Dashboard(watcher, exporter, secret)
            async with server.running(address, port) as chosen:
                shown = f"[{address}]" if ":" in address else address
                url = f"http://{shown}:{chosen}/" + ("" if password else f"login?secret={secret}")
                text = f"press Ctrl-C to stop; the dashboard is at {url}"
                if password:
                    text += "\nanyone with the password has access; traffic is unencrypted unless you add a TLS proxy"
                output.event("dashboard", text, url=url)
                if browser and not output.as_json and _has_desktop():
                    await asyncio.to_thread(webbrowser.open, url)
                await asyncio.Event().wait()

    session.start(serve, daemon=client).wait()


def _has_desktop() -> bool:
    """Return whether a desktop is available. Without one, a text browser would take over this terminal."""
    return sys.platform in {"darwin", "win32"} or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


def read_web_password(address: str, file: Path | None) -> str:
    """Return the dashboard password, which may be omitted ("") only on loopback. Raises HydraError."""
    password = file.read_text(encoding="utf-8").strip() if file else ""
    if ipaddress.ip_address(address).is_loopback and file is None:
        return ""
    if len(password) < MIN_PASSWORD_LENGTH:
        raise HydraError(
            f"the dashboard at {address} needs a password",
            expected=f"at least {MIN_PASSWORD_LENGTH} characters",
            remedy="pass --web-password-file, or listen on 127.0.0.1",
        )
    return password
