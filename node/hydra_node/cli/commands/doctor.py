"""`hydra-node doctor`: diagnose setup problems."""

import typer

from hydra_node.cli.console.client_options import AccountOptions, DataDirOption, ListenOption, SwarmOptions, open_client
from hydra_node.cli.console.output import Output


def doctor(
    *,
    account: AccountOptions,
    swarm: SwarmOptions,
    data_dir: DataDirOption = None,
    listen: ListenOption = "",
    output: Output,
) -> None:
    """Diagnose setup problems.

    Checks disk space, arithmetic, wallets, chain, clock, balances, ports and peers. Exits with status 1 if any fails.
    Lists each GPU with its driver, verdict and speed.

    Example: hydra-node doctor --listen 0.0.0.0:4001
    """
    findings = open_client(output, account, swarm, data_dir=data_dir, listen=listen).diagnose()
    rows = [[each.check, not each.problem, each.found, each.problem] for each in findings]
    output.table("doctor", ["check", "ok", "found", "problem"], rows, "")
    if any(each.problem for each in findings):
        raise typer.Exit(1)
