"""`hydra-node dashboard`: serve the web dashboard."""

from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.options import reject_conflicts
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.dashboard.launcher import open_in_browser
from hydra_node.dashboard.server import WEB, run_dashboard
from hydra_node.devnet import network_file
from hydra_node.events import DashboardStarted
from hydra_node.hosting.network import HostedNetwork
from hydra_node.session.session import NoNetworkError


def dashboard(
    context: typer.Context,
    web: Annotated[str, typer.Option(help="HOST:PORT of the dashboard. Port 0 is any free one.")] = WEB,
    demo: Annotated[Path | None, typer.Option(help="Watch a running demo, given the directory that it prints.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Serve the web dashboard.

    Shows every job and campaign and what this machine does, and lets you review data and try and download models. On
    a hosted network, it also starts campaigns and jobs. On a host, this opens the page that `host start` runs.
    Do not share the printed link: whoever has it can use the dashboard as you.

    Example: hydra-node dashboard
    """
    keystores = []
    if demo is not None:
        reject_conflicts(context, "--demo", "rpc", "deployment", "bootstrap")
        running = network_file.read(demo)
        if running is None:
            raise NoNetworkError(f"no demo is running in {demo}", remedy="start one: make demo")
        client.session.reconfigure(rpc=running.rpc, deployment=demo / "deployment.json", bootstrap=running.bootstrap)
        keystores = sorted(demo.glob("*/keystore"))
    elif (network := HostedNetwork(client)).is_own and (link := network.status().organizer_link):
        output.event("dashboard", f"the dashboard is at {link}", url=link)
        open_in_browser(link, client.config.home)
        return
    with run_dashboard(client, web=web, keystores=keystores) as serving:
        for event in serving.watch():
            if isinstance(event, DashboardStarted) and not output.as_json:
                open_in_browser(event.url, client.config.home)
