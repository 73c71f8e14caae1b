"""The option groups that choose a chain and a wallet. Their defaults match `hydra-node devnet up`."""

import os
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.chain.addresses import parse_address
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import Wallet, WalletNotFoundError, WalletStore
from hydra_node.chain.wallet.password import read_password
from hydra_node.cli.console import session
from hydra_node.cli.console.settings import home


def _default_wallet(context: typer.Context, name: str) -> str:
    """Default to the only wallet in the keystore, if there is exactly one and none was specified."""
    source = context.get_parameter_source("wallet")
    if source is None or source.name != "DEFAULT":
        return name
    keystore = context.params.get("keystore") or os.environ.get("HYDRA_KEYSTORE") or home() / "keystore"
    found = list(Path(keystore).glob("*.json"))
    return found[0].stem if len(found) == 1 else name


WalletOption = Annotated[
    str,
    typer.Option("--wallet", "-w", envvar="HYDRA_WALLET", callback=_default_wallet, help="Name of the wallet."),
]
PasswordFileOption = Annotated[
    Path | None, typer.Option(help="File with the wallet password. Default: HYDRA_PASSWORD_FILE, or prompt.")
]
RpcOption = Annotated[str, typer.Option(envvar="HYDRA_RPC", help="Comma-separated JSON-RPC URLs. Default: the devnet.")]


@dataclass(frozen=True, kw_only=True)
class ChainOptions:
    """The options of a command that reads the chain."""

    rpc: RpcOption = ""
    deployment: Annotated[
        Path | None,
        typer.Option(envvar="HYDRA_DEPLOYMENT", help="File with the contract addresses. Default: the local devnet's."),
    ] = None

    def reader(self, *, daemon: bool = False) -> ChainClient:
        """Return a read-only chain client. Raises HydraError if a setting is missing or wrong."""
        return session.open_chain(self.rpc, self.deployment, daemon=daemon)


@dataclass(frozen=True, kw_only=True)
class KeystoreOptions:
    """The option of a command that manages wallets."""

    # Eager, because the default for --wallet depends on it.
    keystore: Annotated[
        Path | None, typer.Option(envvar="HYDRA_KEYSTORE", is_eager=True, help="Wallet keystore directory.")
    ] = None

    @property
    def keystore_folder(self) -> Path:
        return self.keystore or home() / "keystore"

    def wallets(self) -> WalletStore:
        return WalletStore(self.keystore_folder)

    def address_of(self, account: str) -> str:
        """Resolve an address or wallet name. Raises InvalidAccountError, WalletNotFoundError, InvalidWalletError."""
        if account.startswith("0x"):
            return parse_address(account)
        try:
            return self.wallets().require(account).address
        except WalletNotFoundError as error:
            raise WalletNotFoundError(
                error.what, expected="a local wallet's name or an address that starts with 0x", remedy=error.remedy
            ) from None


@dataclass(frozen=True, kw_only=True)
class WalletOptions(KeystoreOptions):
    """The options that choose one wallet."""

    wallet: WalletOption = "me"

    def address(self) -> str:
        """Return the wallet's address without unlocking it. Raises WalletNotFoundError, InvalidWalletError."""
        try:
            return self.wallets().require(self.wallet).address
        except WalletNotFoundError as error:
            others = self.wallets().list()
            if not others:
                raise
            name = others[0].name
            remedy = f"pass --wallet {name}, or set a default: hydra-node config set wallet {name}; or {error.remedy}"
            raise WalletNotFoundError(error.what, expected=error.expected, remedy=remedy) from None


@dataclass(frozen=True, kw_only=True)
class UnlockOptions(WalletOptions):
    """The options that choose one wallet and unlock it."""

    password_file: PasswordFileOption = None

    @cached_property
    def password(self) -> str:
        """The wallet's password, which is read once. Raises PasswordMissingError."""
        return read_password(self.password_file)

    def unlock(self) -> Wallet:
        """Load and unlock the wallet. Raises WalletNotFoundError, PasswordMissingError, WrongPasswordError."""
        self.address()  # report a missing wallet before asking for its password
        return self.wallets().load(self.wallet, self.password)


@dataclass(frozen=True, kw_only=True)
class AccountOptions(ChainOptions, WalletOptions):
    """The options of a command that reads a wallet's state on chain, which needs no password."""


@dataclass(frozen=True, kw_only=True)
class SignerOptions(AccountOptions, UnlockOptions):
    """The options of a command that sends transactions."""

    def client(self, *, daemon: bool = False) -> ChainClient:
        """Return a chain client that signs with the wallet. Raises HydraError if a setting is missing or wrong."""
        return session.open_chain(self.rpc, self.deployment, self.unlock, daemon=daemon)
