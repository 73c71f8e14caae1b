"""`hydra-node tx`: list transactions and cancel a pending one."""

from typing import Annotated

import typer

from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client


def list_(client: Client, output: Output) -> None:
    """List an account's last 20 transactions, oldest first. No password is required.

    Example: hydra-node tx list --wallet me
    """
    sent = client.transactions()[-20:]
    rows = [(each.number, each.state, each.call, each.created_at, " ".join(each.hashes), each.reason) for each in sent]
    columns = ("number", "state", "call", "created_at", "hashes", "reason")
    output.table("transactions", columns, rows, empty="no transactions sent from this machine")


def cancel(
    number: Annotated[int, typer.Argument(help="Transaction number, as listed by `tx list`.")],
    client: Client,
    output: Output,
) -> None:
    """Cancel a pending transaction.

    Sends a no-op replacement with the same nonce and a higher fee. The original may still be mined first. To speed a
    transaction up instead, rerun the command that sent it.

    Example: hydra-node tx cancel 3
    """
    client.cancel_transaction(number)
    check = client.session.signer.command("tx list")
    text = f"sent a cancellation of transaction {number}; check the result with: {check}"
    output.event("canceling", text, number=number)
