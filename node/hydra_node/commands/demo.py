"""`hydra-node demo`: run the end-to-end demo locally."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from hydra_node.console import session
from hydra_node.console.options import JsonOption

TIMEOUT_SCALE = 3.0
"""Multiplier for the demo's timeouts, to allow for slow or busy machines."""


def demo(
    chain: Annotated[
        str, typer.Option("--chain", help="embedded, ganache, anvil, or the RPC URL of a chain with dev accounts.")
    ] = "embedded",
    seed: Annotated[int, typer.Option("--seed", min=0, help="Random seed for the data split.")] = 1,
    out: Annotated[Path, typer.Option("--out", help="Report file. Logs are written to NAME.files next to it.")] = Path(
        "build/demo-report.json"
    ),
    without: Annotated[
        list[str],
        typer.Option("--without", help="Omit a participant, a role or contract:NAME, so that checks fail. Repeatable."),
    ] = [],
    as_json: JsonOption = False,
) -> None:
    """Run the end-to-end demo on this machine.

    Starts a chain, runs and scores a data campaign, trains a model while one trainer crashes and another cheats, claims
    the rewards, and reconciles the balances. Exits with status 1 if any check fails.

    Example: hydra-node demo --seed 2
    """
    from rich.console import Console

    from hydra_node.demo import workspace
    from hydra_node.demo.runner import Demo, DemoOptions
    from hydra_node.demo.screen import Screen, print_report
    from hydra_node.devnet import chains
    from hydra_node.devnet.supervisor import Supervisor

    options = DemoOptions(chain=chain, seed=seed, out=out, without=frozenset(without))
    if chains.parse_kind(chain) is None:
        chains.attach(chain)  # Fail on an unreachable chain before changing any files.
    report: dict[str, Any] = {}

    async def main() -> None:
        with Screen(Console(stderr=as_json)) as screen:
            supervisor = Supervisor(options.workspace / "logs", screen.event, timeout_scale=TIMEOUT_SCALE)
            report.update(await Demo(options, supervisor, screen.stage).run())

    with workspace.locked(out):
        session.run(main())
    if as_json:
        sys.stdout.write(json.dumps(report) + "\n")
    else:
        print_report(Console(), report, out)
    if not all(check["passed"] for check in report["checks"]):
        raise typer.Exit(1)
