"""`hydra-node tx`: inspect, speed up and cancel transactions."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hydra_node.chain.amounts import format_gas_price, parse_gas_price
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
    from hydra_node.chain.tx.fees import Fees
    from hydra_node.chain.tx.outbox import Entry, Outbox
    from hydra_node.chain.tx.sender import Sender

app = typer.Typer(no_args_is_help=True, help="Inspect, speed up and cancel transactions.", rich_markup_mode=None)
NumberArgument = Annotated[int, typer.Argument(help="Transaction number, as listed by `tx list`.")]
MaxFeeOption = Annotated[
    str, typer.Option("--max-fee", help='Maximum fee per gas, such as "30 gwei". Default: HYDRA_MAX_FEE.')
]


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
    rows = [
        (each.number, each.state, each.call.title, each.nonce, each.block, int(each.created), each.reason or "")
        for each in _outbox(rpc, deployment, keystore, wallet).entries()[-last:]
    ]
    columns = ("number", "state", "call", "nonce", "block", "created_at", "reason")
    Output(as_json).table("transactions", columns, rows, empty="no transactions sent from this machine")


@app.command()
def show(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show a transaction's state, fee history and failure reason. No password is required.

    Example: hydra-node tx show 3
    """
    entry = _outbox(rpc, deployment, keystore, wallet).entry(number)
    Output(as_json).details("transaction", _fields(entry))


@app.command()
def bump(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    max_fee: MaxFeeOption = "",
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Raise a pending transaction's fee by 25%, up to --max-fee.

    Example: hydra-node tx bump 3 --max-fee "30 gwei"
    """
    sender = _sender(rpc, deployment, keystore, wallet, password_file, max_fee)
    purpose = "to cancel" if sender.outbox.entry(number).is_canceled else "for"
    fees = _confirm_fees(sender, number, purpose, yes=yes, as_json=as_json)
    entry = sender.bump(number, fees)
    Output(as_json).event("bumped", f"offered {_price(fees)} for transaction {number}", **_fields(entry))


@app.command()
def cancel(
    number: NumberArgument,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    max_fee: MaxFeeOption = "",
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Cancel a pending transaction.

    Sends a no-op replacement with the same nonce and a higher fee. The original may still be mined first.

    Example: hydra-node tx cancel 3
    """
    sender = _sender(rpc, deployment, keystore, wallet, password_file, max_fee)
    fees = _confirm_fees(sender, number, "to cancel", yes=yes, as_json=as_json)
    entry = sender.cancel(number, fees)
    text = f"offered {_price(fees)} to cancel transaction {number}; check the result with: hydra-node tx show {number}"
    Output(as_json).event("cancelling", text, **_fields(entry))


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


def _sender(
    rpc: str, deployment: Path | None, keystore: Path | None, wallet: str, password_file: Path | None, max_fee: str
) -> Sender:
    """Return the account's sender, synchronized with the chain. Nothing is broadcast."""
    limit = parse_gas_price(max_fee) if max_fee else None
    client = session.open_chain(rpc, deployment, keystore=keystore, wallet=wallet, password_file=password_file)
    sender = client.sender
    assert sender is not None
    if limit is not None:
        sender.max_fee = limit
    sender.refresh()
    return sender


def _confirm_fees(sender: Sender, number: int, purpose: str, *, yes: bool, as_json: bool) -> Fees:
    """Return the replacement fees after the user confirms them."""
    fees = sender.replacement_fees(number)
    confirm(f"Offer {_price(fees)} {purpose} transaction {number}?", yes=yes, as_json=as_json)
    return fees


def _fields(entry: Entry) -> dict[str, Any]:
    return {
        "number": entry.number,
        "state": str(entry.state),
        "call": entry.call.title,
        "key": entry.key,
        "to": entry.call.address,
        "nonce": entry.nonce,
        "block": entry.block,
        "hashes": [f"0x{attempt.tx_hash.hex()}" for attempt in entry.attempts],
        "fees": [_price(attempt.fees) + (" to cancel" if attempt.cancels else "") for attempt in entry.attempts],
        "created_at": int(entry.created),
        "changed_at": int(entry.updated),
        "reason": entry.reason,
    }


def _price(fees: Fees) -> str:
    return format_gas_price(fees.limit)
