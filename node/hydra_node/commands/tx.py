"""`hydra-node tx`: list transactions and cancel a pending one."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console import session
from hydra_node.console.confirm import confirm
from hydra_node.console.options import (
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    PasswordFileOption,
    RpcOption,
    WalletOption,
    YesOption,
    wallet_address,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.chain.tx.outbox import Outbox

app = typer.Typer(no_args_is_help=True, help="List transactions and cancel a pending one.", rich_markup_mode=None)


@app.command("list")
def list_(
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    last: Annotated[int, typer.Option("--last", min=1, help="Number of recent transactions to show.")] = 20,
    as_json: JsonOption = False,
) -> None:
    """List an account's transactions, oldest first. No password is required.

    Example: hydra-node tx list --wallet me
    """
    rows = []
    for entry in _outbox(rpc, deployment, keystore, wallet).entries()[-last:]:
        tx_hash = f"0x{entry.attempts[-1].tx_hash.hex()}" if entry.attempts else ""
        rows.append((entry.number, entry.state, entry.call.title, int(entry.created), tx_hash, entry.reason or ""))
    columns = ("number", "state", "call", "created_at", "hash", "reason")
    Output(as_json).table("transactions", columns, rows, empty="no transactions sent from this machine")


@app.command()
def cancel(
    number: Annotated[int, typer.Argument(help="Transaction number, as listed by `tx list`.")],
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Cancel a pending transaction.

    Sends a no-op replacement with the same nonce and a higher fee. The original may still be mined first. To speed a
    transaction up instead, rerun the command that sent it.

    Example: hydra-node tx cancel 3
    """
    client = session.open_chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    sender = client.sender
    assert sender is not None
    title = sender.outbox.entry(number).call.title
    confirm(f"Cancel transaction {number} ({title})?", yes=yes, as_json=as_json)
    sender.cancel(number)
    text = f"sent a cancellation of transaction {number}; check the result with: {client.command('tx list')}"
    Output(as_json).event("cancelling", text, number=number)


def _outbox(rpc: str, deployment: Path | None, keystore: Path | None, wallet: str) -> Outbox:
    """Return the account's outbox, synchronized with the chain, without unlocking the wallet."""
    from hydra_node.chain.deployment import chain_name
    from hydra_node.chain.tx.outbox import Outbox
    from hydra_node.chain.tx.sender import outbox_path
    from hydra_node.chain.tx.tracking import Tracker

    address = wallet_address(keystore, wallet)
    client = session.open_chain(rpc, deployment)
    outbox = Outbox(outbox_path(chain_name(client.rpc), address, session.accounts_dir()))
    Tracker(client.rpc, address, outbox).refresh_all()
    return outbox
