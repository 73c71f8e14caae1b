"""`hydra-node tx`: list transactions and cancel a pending one."""

from typing import Annotated

import typer

from hydra_node.chain.deployment import chain_name
from hydra_node.chain.tx.outbox import Outbox
from hydra_node.chain.tx.sender import outbox_path
from hydra_node.chain.tx.tracking import Tracker
from hydra_node.cli.console.client_options import (
    AccountOptions,
    SignerOptions,
    open_client,
)
from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.client.session import Session


def list_(account: AccountOptions, output: Output) -> None:
    """List an account's last 20 transactions, oldest first. No password is required.

    Example: hydra-node tx list --wallet me
    """
    rows = []
    for entry in _outbox(open_client(output, account).session).entries()[-20:]:
        hashes = " ".join(f"0x{attempt.tx_hash.hex()}" for attempt in entry.attempts)
        rows.append((entry.number, entry.state, entry.call.title, int(entry.created), hashes, entry.reason or ""))
    columns = ("number", "state", "call", "created_at", "hashes", "reason")
    output.table("transactions", columns, rows, empty="no transactions sent from this machine")


def cancel(
    number: Annotated[int, typer.Argument(help="Transaction number, as listed by `tx list`.")],
    signer: SignerOptions,
    output: InteractiveOutput,
) -> None:
    """Cancel a pending transaction.

    Sends a no-op replacement with the same nonce and a higher fee. The original may still be mined first. To speed a
    transaction up instead, rerun the command that sent it.

    Example: hydra-node tx cancel 3
    """
    client = open_client(output, signer).session.signer
    sender = client.sender
    assert sender is not None
    title = sender.outbox.entry(number).call.title
    output.confirm(f"Cancel transaction {number} ({title})?")
    sender.cancel(number)
    text = f"sent a cancellation of transaction {number}; check the result with: {client.command('tx list')}"
    output.event("cancelling", text, number=number)


def _outbox(session: Session) -> Outbox:
    """Return the account's outbox, synchronized with the chain, without unlocking the wallet."""
    address = session.address
    client = session.reader
    outbox = Outbox(outbox_path(chain_name(client.rpc), address, session.accounts_folder))
    Tracker(client.rpc, address, outbox).refresh_all()
    return outbox
