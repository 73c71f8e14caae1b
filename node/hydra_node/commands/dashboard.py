"""`hydra-node dashboard`: the network in the browser."""

from __future__ import annotations

import asyncio
import ipaddress
import os
import secrets
import sys
import webbrowser
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    RpcOption,
    UploadLimitOption,
    home,
    keystore_dir,
    refuse_beside,
)
from hydra_node.console.output import Output
from hydra_node.errors import HydraError

MIN_PASSWORD = 12


class PasswordNeededError(HydraError):
    """The page would be open to a network without a password worth the name."""


def dashboard(
    context: typer.Context,
    web: Annotated[
        str, typer.Option("--web", envvar="HYDRA_WEB", help="HOST:PORT of the page; port 0 lets the system choose.")
    ] = "127.0.0.1:8470",
    web_password_file: Annotated[
        Path | None,
        typer.Option("--web-password-file", help="File with the page's password; needed beyond this machine."),
    ] = None,
    browser: Annotated[bool, typer.Option("--browser/--no-browser", help="Open the page in your browser.")] = True,
    demo: Annotated[
        Path | None, typer.Option("--demo", help="Watch the demo with its files in this folder: see what it prints.")
    ] = None,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],
    listen: ListenOption = "",
    upload_limit: UploadLimitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the network in your browser, live, and submit data there from a browser wallet.

    The page is for you alone: the link that is printed holds a secret. A node of its own keeps and serves the data
    that you submit.

    Example: hydra-node dashboard
    """
    from hydra_node.campaigns.keys import KeyExchange
    from hydra_node.console import session
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.dashboard.server import Dashboard
    from hydra_node.dashboard.submissions import Submissions
    from hydra_node.dashboard.watcher import Watcher
    from hydra_node.devnet import network_file
    from hydra_node.host import parse_listen

    address, port = parse_listen(web)
    password = page_password(address, web_password_file)
    secret = password or secrets.token_urlsafe(24)
    nodes, keystores = home() / "nodes", [keystore_dir(keystore)]
    if demo is not None:
        refuse_beside(context, "--demo", "rpc", "deployment", "keystore", "bootstrap")
        running = network_file.read(demo)
        if running is None:
            raise session.NoNetworkError(f"no demo runs in {demo}", remedy="start one: hydra-node demo")
        rpc, deployment, bootstrap = running.rpc, demo / "deployment.json", list(running.bootstrap)
        nodes, keystores = demo, sorted(demo.glob("*/keystore"))
    client = session.chain(rpc, deployment)
    options = NodeOptions(
        "dashboard", data_dir=data_dir, bootstrap=tuple(bootstrap), listen=listen, upload_limit=upload_limit
    )

    async def main() -> None:
        async with (
            options.host(client) as host,
            Watcher(client, host.ipfs, nodes, keystores) as watcher,
        ):
            submissions = Submissions(host, client, KeyExchange(host, client).ring)
            async with Dashboard(watcher, submissions, secret).running(address, port) as chosen:
                shown = f"[{address}]" if ":" in address else address
                url = f"http://{shown}:{chosen}/" + ("" if password else f"login?secret={secret}")
                text = f"until Ctrl-C the dashboard is at {url}"
                if password:
                    text += (
                        "\nwho knows its password can use it; without TLS in front of it, the network can read along"
                    )
                Output(as_json).event("dashboard", text, url=url)
                if browser and not as_json and _has_windows():
                    await asyncio.to_thread(webbrowser.open, url)
                await asyncio.Event().wait()

    session.run(main())


def _has_windows() -> bool:
    """Without a desktop a browser would be one for text, in this very terminal."""
    return sys.platform in {"darwin", "win32"} or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


def page_password(address: str, file: Path | None) -> str:
    """The page's password, empty for none. Raises PasswordNeededError for a page beyond this machine without a good one."""
    password = file.read_text(encoding="utf-8").strip() if file else ""
    if ipaddress.ip_address(address).is_loopback and file is None:
        return ""
    if len(password) < MIN_PASSWORD:
        raise PasswordNeededError(
            f"the page at {address} needs a password",
            expected=f"at least {MIN_PASSWORD} characters",
            remedy="write one to a file and give --web-password-file, or keep the page on 127.0.0.1",
        )
    return password
