"""`hydra-node wallet`: manage encrypted local wallets."""

import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from hydra_node.chain.wallet.keystore import Wallet, read_secret
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.session.session import Session

NameArgument = Annotated[str, typer.Argument(help="Wallet name (letters and digits).")]


def new(name: NameArgument, *, client: Client, output: Output) -> None:
    """Create a wallet.

    Example: hydra-node wallet new me
    """
    session = client.session
    session.wallets.check_free(name)
    _show(session, name, session.wallets.new(name, session.password(is_new=True)), output)


def _show(session: Session, name: str, wallet: Wallet, output: Output) -> None:
    address = session.record_address(wallet)
    text = f"{name}: {address}"
    if address != wallet.address:
        text += f" on this hosted network, and {wallet.address} on public chains"
    output.event("wallet", text, name=name, address=address)


def list_(client: Client, output: Output) -> None:
    """List the wallets in the keystore, with their addresses on the current network.

    Example: hydra-node wallet list --json
    """
    session = client.session
    store = session.wallets
    rows = [(entry.name, session.known_address(entry), entry.path) for entry in store.list()]
    empty = "no wallets yet; create one with: hydra-node wallet new NAME"
    output.table("wallets", ("name", "address", "file"), rows, empty)
    if session.host_key is not None:
        output.note("these addresses are for this hosted network only")
    for name, address, _ in rows:
        if address is None:
            output.note(f"to find the address of {name}, unlock it once: hydra-node balance --wallet {name}")
    for path in store.list_corrupt():
        sys.stderr.write(f"{path} is not a valid keystore\n")


class _PageBackup(msgspec.Struct, rename="camel"):
    private_key: str


def _key_in_backup(text: str) -> str | None:
    """Return the private key, if the text is what **Back up key** saves on a gateway's page."""
    try:
        return msgspec.json.decode(text, type=_PageBackup).private_key
    except (msgspec.DecodeError, RecursionError, UnicodeError):
        return None


def import_(
    name: NameArgument,
    key_file: Annotated[Path | None, typer.Option(help="Hex private key or JSON keystore. Default: prompt.")] = None,
    *,
    client: Client,
    output: Output,
) -> None:
    """Import a private key or a JSON keystore.

    Secrets are read from a file or a prompt, never from arguments. An imported keystore keeps its password.

    Example: hydra-node wallet import old --key-file key.txt
    """
    session = client.session
    store = session.wallets
    store.check_free(name)
    secret = read_secret(key_file) if key_file else typer.prompt("Private key (hex)", hide_input=True, err=True)
    secret = _key_in_backup(secret) or secret
    is_keystore = key_file is not None and secret.startswith("{")
    password = session.password(is_new=not is_keystore)
    if key_file is not None and is_keystore:
        wallet = store.import_keystore(name, key_file, password)
    else:
        wallet = store.import_key(name, secret.strip(), password)
    _show(session, name, wallet, output)
