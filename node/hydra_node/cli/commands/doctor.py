"""`hydra-node doctor`: diagnose setup problems."""

import typer

from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client


def doctor(client: Client, output: Output) -> None:
    """Diagnose setup problems.

    Checks disk space, arithmetic, wallets, chain, clock, balances, ports and peers. Exits with status 1 if any fails.
    Lists each GPU with its driver, verdict and speed.

    Example: hydra-node doctor --listen 0.0.0.0:4001
    """
    findings = client.diagnose()
    rows = [[each.check, not each.problem, each.found, each.problem] for each in findings]
    output.table("doctor", ["check", "ok", "found", "problem"], rows, "")
    if any(each.problem for each in findings):
        raise typer.Exit(1)
