"""`hydra-node wallet`: manage encrypted local wallets."""

import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from hydra_node.chain.wallet.keystore import Wallet, read_secret
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client

NameArgument = Annotated[str, typer.Argument(help="Wallet name (letters and digits).")]


def new(name: NameArgument, *, client: Client, output: Output) -> None:
    """Create a wallet.

    Example: hydra-node wallet new me
    """
    session = client.session
    session.wallets.check_free(name)
    _show(name, session.wallets.new(name, session.password(is_new=True)), output)


def _show(name: str, wallet: Wallet, output: Output) -> None:
    output.event("wallet", f"{name}: {wallet.address}", name=name, address=wallet.address)


def list_(client: Client, output: Output) -> None:
    """List the wallets in the keystore. They are for public chains and devnets; a hosted network needs none.

    Example: hydra-node wallet list --json
    """
    store = client.session.wallets
    rows = [(entry.name, entry.address, entry.path) for entry in store.list()]
    empty = "no wallets yet; create one with: hydra-node wallet new NAME"
    output.table("wallets", ("name", "address", "file"), rows, empty)
    for path in store.list_corrupt():
        sys.stderr.write(f"{path} is not a valid keystore\n")


class _PageBackup(msgspec.Struct, rename="camel"):
    private_key: str


def _key_in_backup(text: str) -> str | None:
    """Return the private key, if the text is what **Back up key** saves on a gateway's page."""
    try:
        return msgspec.json.decode(text, type=_PageBackup).private_key
    except msgspec.DecodeError, RecursionError, UnicodeError:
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
    _show(name, wallet, output)
