"""The options that many commands share, with the defaults that `hydra-node devnet up` makes true."""

from __future__ import annotations

import math
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.amounts import format_hydra, parse_hydra
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.wallet.keystore import Wallet


class InvalidOptionError(HydraError):
    """An option's value that this command cannot take."""


def home() -> Path:
    """Where keys and state are kept: HYDRA_HOME, else the platform's data folder."""
    if chosen := os.environ.get("HYDRA_HOME"):
        return Path(chosen)
    if sys.platform == "win32":
        return Path(os.environ.get("LOCALAPPDATA", str(Path.home()))) / "hydra"
    return Path(os.environ.get("XDG_DATA_HOME", str(Path.home() / ".local" / "share"))) / "hydra"


def default_devnet() -> Path:
    return home() / "devnet"


JsonOption = Annotated[bool, typer.Option("--json", help="One JSON object a line instead of sentences.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before spending.")]
RpcOption = Annotated[
    str,
    typer.Option(
        "--rpc",
        envvar="HYDRA_RPC",
        help="URL of the chain's JSON-RPC, or several separated by commas; default: the devnet's.",
    ),
]
DeploymentOption = Annotated[
    Path | None,
    typer.Option(
        "--deployment", envvar="HYDRA_DEPLOYMENT", help="Deployment file of the chain; default: the devnet's."
    ),
]
# Eager, so that it is known when the wallet's default is looked for.
KeystoreOption = Annotated[
    Path | None, typer.Option("--keystore", envvar="HYDRA_KEYSTORE", is_eager=True, help="Folder of encrypted keys.")
]


def _only_wallet(context: typer.Context, name: str) -> str:
    """The name given; where none is, that of the only wallet, if there is just one."""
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
        callback=_only_wallet,
        help="Name of the wallet to use; one that is the only one need not be named.",
    ),
]
PasswordFileOption = Annotated[
    Path | None,
    typer.Option("--password-file", help="File with the password; else HYDRA_PASSWORD_FILE, else you are asked."),
]
DataDirOption = Annotated[
    Path | None, typer.Option("--data-dir", envvar="HYDRA_DATA_DIR", help="Where this node keeps blocks and state.")
]
BootstrapOption = Annotated[
    list[str],
    typer.Option(
        "--bootstrap",
        envvar="HYDRA_BOOTSTRAP",
        help="Address of a peer to start from; may be given several times.",
    ),
]
ListenOption = Annotated[
    str,
    typer.Option(
        "--listen",
        envvar="HYDRA_LISTEN",
        help="HOST:PORT to listen on; port 0 lets the system choose. Default: this machine alone if the peers to start "
        "from are on it, else all its addresses.",
        show_default=False,
    ),
]
AnnounceOption = Annotated[
    str,
    typer.Option(
        "--announce",
        help="IP address at which others reach this machine, to be written on chain, for good: newcomers start there.",
    ),
]


def _bytes_a_second(megabytes: float | None) -> float | None:
    if megabytes is not None and not math.isfinite(megabytes):
        raise typer.BadParameter("not a number of megabytes")
    return None if megabytes is None else megabytes * 1e6


UploadLimitOption = Annotated[
    float | None,
    typer.Option(
        "--upload-limit",
        envvar="HYDRA_UPLOAD_LIMIT",
        min=0.001,
        callback=_bytes_a_second,
        help="Most megabytes of stored blocks sent to peers in a second; default: no limit.",
    ),
]


def refuse_beside(context: typer.Context, option: str, *parameters: str) -> None:
    """Raises InvalidOptionError for the first of these parameters that was typed although `option` leaves it without effect."""
    for name in parameters:
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            given = f"--{name.replace('_', '-')}"
            raise InvalidOptionError(f"{given} has no effect beside {option}", remedy=f"leave out {given} or {option}")


def require_tokens(client: ChainClient, wei: int) -> None:
    """Raises InvalidOptionError when the account has less: nobody is asked about what is then refused."""
    tokens = client.token.balance_of(client.address)
    if tokens < wei:
        raise InvalidOptionError(
            f"{client.address} has {format_hydra(tokens)}",
            expected=f"at least {format_hydra(wei)}",
            remedy=f"whoever runs the devnet can send more: hydra-node devnet fund {client.address}",
        )


def positive_amount(text: str) -> int:
    """An amount above zero, in wei. Raises InvalidAmountError, InvalidOptionError."""
    wei = parse_hydra(text)
    if wei <= 0:
        raise InvalidOptionError(f"{text!r} is nothing", expected="an amount above 0 HYDRA")
    return wei


def keystore_dir(given: Path | None) -> Path:
    return given or home() / "keystore"


def load_wallet(keystore: Path | None, name: str, password_file: Path | None) -> Wallet:
    """The named wallet, unlocked. Raises WalletNotFoundError, PasswordMissingError, WrongPasswordError."""
    from hydra_node.chain.wallet.keystore import WalletStore
    from hydra_node.chain.wallet.password import read_password

    wallet_address(keystore, name)
    return WalletStore(keystore_dir(keystore)).load(name, read_password(password_file))


def account_address(keystore: Path | None, account: str) -> str:
    """The address of an account that is given by it, or by the name of a wallet here.

    Raises InvalidAccountError for a mistyped one, WalletNotFoundError, InvalidWalletError.
    """
    from hydra_node.chain.addresses import parse_address
    from hydra_node.chain.wallet.keystore import WalletStore

    if account.startswith("0x"):
        return parse_address(account)
    return WalletStore(keystore_dir(keystore)).require(account).address


def wallet_address(keystore: Path | None, name: str) -> str:
    """The address of the wallet to use, read without its password. Raises WalletNotFoundError, InvalidWalletError."""
    from hydra_node.chain.wallet.keystore import WalletNotFoundError, WalletStore

    store = WalletStore(keystore_dir(keystore))
    try:
        return store.require(name).address
    except WalletNotFoundError as error:
        others = store.list()
        if not others:
            raise
        other = others[0].name
        remedy = f"say --wallet {other}, once for all: hydra-node config set wallet {other}; or {error.remedy}"
        raise WalletNotFoundError(error.what, expected=error.expected, remedy=remedy) from None
