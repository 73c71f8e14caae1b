"""The `hydra-validator` command line."""

from typing import Annotated

import typer

from hydra_node.cli.console import entry
from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.typer_adapter import WITH_ANNOUNCE
from hydra_node.client.client import Client
from hydra_node.escrow.committee import appeal_round
from hydra_validator import api
from hydra_validator.api import ValidatorOptions

app = entry.program()


@app.callback()
def top(*, version: entry.VersionOption = False) -> None:
    """Score data campaigns and audit training jobs to earn fees."""


@app.command()
def run(options: ValidatorOptions, client: Annotated[Client, WITH_ANNOUNCE]) -> None:
    """Score campaigns, audit training jobs and appeal false results until stopped. Safe to restart at any time.

    Example: hydra-validator run --wallet me --stake 400
    """
    api.run(client, **vars(options)).wait()


@app.command()
def verify(
    *,
    job: Annotated[int, typer.Argument(min=1, help="Campaign or job ID.")],
    appeal: Annotated[bool, typer.Option("--appeal", help="Appeal a wrong result, paying from --wallet.")] = False,
    options: Annotated[ValidatorOptions, FlagsOf(ValidatorOptions, only=["device"])],
    client: Client,
) -> None:
    """Recompute a job's latest result, and exit with status 1 unless it holds. Requires no stake or wallet.

    Example: hydra-validator verify 2
    """
    if appeal:
        latest = client.session.signer.settlements.round(job).number  # the password is asked before the long check
    checked = api.verify(client, job, device=options.device)
    if appeal and checked.warrants_appeal:
        appeal_round(client.session, job, checked.round or latest)
    if not checked.holds:
        raise typer.Exit(1)


def main() -> None:
    """Run the `hydra-validator` command with the arguments of this process."""
    entry.run(app, "hydra-validator")
