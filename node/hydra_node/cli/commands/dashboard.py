"""`hydra-node dashboard`: serve the web dashboard."""

import webbrowser
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.options import reject_conflicts
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.dashboard.service import WEB, run_dashboard
from hydra_node.devnet import network_file
from hydra_node.events import DashboardStarted
from hydra_node.session.config import current
from hydra_node.session.session import NoNetworkError
from hydra_node.system.autostart import has_desktop


def dashboard(
    context: typer.Context,
    web: Annotated[str, typer.Option(help=f"HOST:PORT of the dashboard. Default: {WEB}.")] = "",
    web_password_file: Annotated[Path | None, typer.Option(help="Password file, required off loopback.")] = None,
    demo: Annotated[Path | None, typer.Option(help="Watch a running demo, given the directory that it prints.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Serve the web dashboard.

    Shows every job and campaign on the chain and what this machine earns, and lets you download models.
    Do not share the printed URL: it contains an access token.

    Example: hydra-node dashboard
    """
    config = replace(client.config, wallet="dashboard")  # its node belongs to no wallet, and it shows them all
    keystores = []
    if demo is not None:
        reject_conflicts(context, "--demo", "rpc", "deployment", "bootstrap")
        running = network_file.read(demo)
        if running is None:
            raise NoNetworkError(f"no demo is running in {demo}", remedy="start one: make demo")
        config = replace(config, rpc=running.rpc, deployment=demo / "deployment.json", bootstrap=running.bootstrap)
        keystores = sorted(demo.glob("*/keystore"))
    client.session.reconfigure(config)
    web = web or current().get("web") or WEB
    with run_dashboard(client, web=web, password_file=web_password_file, keystores=keystores) as serving:
        for event in serving.watch():
            if isinstance(event, DashboardStarted) and not output.as_json and has_desktop():
                # Without a desktop, a text browser would take over this terminal.
                webbrowser.open(event.url)
