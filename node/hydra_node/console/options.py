"""Shared command-line options. Their defaults match the network that `hydra-node devnet up` starts."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.amounts import format_hydra, parse_hydra
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.wallet.keystore import Wallet


class InvalidOptionError(HydraError):
    """Invalid value or combination of command-line options."""


def home() -> Path:
    """Return the root directory for keys and state: HYDRA_HOME, or the platform's data directory."""
    if chosen := os.environ.get("HYDRA_HOME"):
        return Path(chosen)
    if sys.platform == "win32":
        return Path(os.environ.get("LOCALAPPDATA", str(Path.home()))) / "hydra"
    return Path(os.environ.get("XDG_DATA_HOME", str(Path.home() / ".local" / "share"))) / "hydra"


def default_devnet() -> Path:
    return home() / "devnet"


JsonOption = Annotated[bool, typer.Option("--json", help="Print output as JSON, one object per line.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Skip confirmation prompts.")]
RpcOption = Annotated[
    str,
    typer.Option(
        "--rpc", envvar="HYDRA_RPC", help="JSON-RPC endpoint URL, or a comma-separated list. Default: the local devnet."
    ),
]
DeploymentOption = Annotated[
    Path | None,
    typer.Option(
        "--deployment", envvar="HYDRA_DEPLOYMENT", help="File with the contract addresses. Default: the local devnet's."
    ),
]
# Eager, because the default for --wallet depends on it.
KeystoreOption = Annotated[
    Path | None, typer.Option("--keystore", envvar="HYDRA_KEYSTORE", is_eager=True, help="Wallet keystore directory.")
]


def _default_wallet(context: typer.Context, name: str) -> str:
    """Default to the only wallet in the keystore, if there is exactly one and none was specified."""
    source = context.get_parameter_source("wallet")
    if source is None or source.name != "DEFAULT":
        return name
    given = context.params.get("keystore") or os.environ.get("HYDRA_KEYSTORE")
    found = list(keystore_dir(Path(given) if given else None).glob("*.json"))
    return found[0].stem if len(found) == 1 else name


WalletOption = Annotated[
    str,
    typer.Option(
        "--wallet",
        "-w",
        envvar="HYDRA_WALLET",
        callback=_default_wallet,
        help="Wallet name. Optional if the keystore has only one wallet.",
    ),
]
PasswordFileOption = Annotated[
    Path | None,
    typer.Option("--password-file", help="File with the wallet password. Default: HYDRA_PASSWORD_FILE, or prompt."),
]
DataDirOption = Annotated[
    Path | None, typer.Option("--data-dir", envvar="HYDRA_DATA_DIR", help="Directory for the node's blocks and state.")
]
BootstrapOption = Annotated[
    list[str], typer.Option("--bootstrap", envvar="HYDRA_BOOTSTRAP", help="Multiaddr of a bootstrap peer. Repeatable.")
]
ListenOption = Annotated[
    str,
    typer.Option(
        "--listen",
        envvar="HYDRA_LISTEN",
        help="HOST:PORT to listen on for peers; port 0 picks a free port. Default: loopback if all bootstrap peers are "
        "local, otherwise all interfaces.",
        show_default=False,
    ),
]
AnnounceOption = Annotated[
    str,
    typer.Option(
        "--announce",
        help="Public IP address to publish on chain, permanently, for peer discovery. Requires a fixed --listen port.",
    ),
]


def _to_bytes_per_second(megabytes: float | None) -> float | None:
    if megabytes is not None and not math.isfinite(megabytes):
        raise typer.BadParameter(f"expected a finite number of MB/s, got {megabytes}")
    return None if megabytes is None else megabytes * 1e6


UploadLimitOption = Annotated[
    float | None,
    typer.Option(
        "--upload-limit",
        envvar="HYDRA_UPLOAD_LIMIT",
        min=0.001,
        callback=_to_bytes_per_second,
        help="Maximum upload rate in MB/s, for blocks and gradients. Default: unlimited.",
    ),
]


def reject_conflicts(context: typer.Context, option: str, *parameters: str) -> None:
    """Raise InvalidOptionError if any of `parameters`, which `option` overrides, was passed on the command line."""
    for name in parameters:
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            given = next(each.opts[0] for each in context.command.params if each.name == name)
            raise InvalidOptionError(f"{given} cannot be used with {option}", remedy=f"remove {given} or {option}")


def require_tokens(client: ChainClient, wei: int) -> None:
    """Raise InvalidOptionError if the token balance is below `wei`. Call this before prompting for confirmation."""
    tokens = client.token.balance_of(client.address)
    if tokens < wei:
        raise InvalidOptionError(
            f"insufficient balance: {client.address} has {format_hydra(tokens)}",
            expected=f"at least {format_hydra(wei, 'up')}",
            remedy=f"on a devnet, its operator can run: hydra-node devnet fund {client.address}",
        )


def positive_amount(text: str) -> int:
    """Parse a positive token amount into wei. Raises InvalidAmountError, InvalidOptionError."""
    wei = parse_hydra(text)
    if wei <= 0:
        raise InvalidOptionError(f"invalid amount {text!r}", expected="an amount above 0 HYDRA")
    return wei


def keystore_dir(given: Path | None) -> Path:
    return given or home() / "keystore"


def load_wallet(
    keystore: Path | None, name: str, password_file: Path | None, password: Callable[[], str] | None = None
) -> Wallet:
    """Load and unlock a wallet. Raises WalletNotFoundError, PasswordMissingError, WrongPasswordError."""
    from hydra_node.chain.wallet.keystore import WalletStore
    from hydra_node.chain.wallet.password import read_password

    wallet_address(keystore, name)
    return WalletStore(keystore_dir(keystore)).load(name, password() if password else read_password(password_file))


def account_address(keystore: Path | None, account: str) -> str:
    """Resolve an address or wallet name. Raises InvalidAccountError, WalletNotFoundError, InvalidWalletError."""
    from hydra_node.chain.addresses import parse_address
    from hydra_node.chain.wallet.keystore import WalletStore

    if account.startswith("0x"):
        return parse_address(account)
    return WalletStore(keystore_dir(keystore)).require(account).address


def wallet_address(keystore: Path | None, name: str) -> str:
    """Return a wallet's address without unlocking it. Raises WalletNotFoundError, InvalidWalletError."""
    from hydra_node.chain.wallet.keystore import WalletNotFoundError, WalletStore

    store = WalletStore(keystore_dir(keystore))
    try:
        return store.require(name).address
    except WalletNotFoundError as error:
        others = store.list()
        if not others:
            raise
        other = others[0].name
        remedy = f"pass --wallet {other}, or set a default: hydra-node config set wallet {other}; or {error.remedy}"
        raise WalletNotFoundError(error.what, expected=error.expected, remedy=remedy) from None
