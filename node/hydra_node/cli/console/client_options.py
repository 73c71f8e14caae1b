"""The option groups that configure a command's client. What they leave out comes from `Config.load`."""

from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.output import InteractiveOutput, Output
from hydra_node.client.client import Client
from hydra_node.session.config import Config

WalletOption = Annotated[
    str, typer.Option("--wallet", "-w", envvar="HYDRA_WALLET", help="Name of the wallet. Default: the only one, or me.")
]
PasswordFileOption = Annotated[
    Path | None, typer.Option(help="File with the wallet password. Default: HYDRA_PASSWORD_FILE, or prompt.")
]
RpcOption = Annotated[str, typer.Option(envvar="HYDRA_RPC", help="Comma-separated JSON-RPC URLs. Default: the devnet.")]
DataDirOption = Annotated[
    Path | None, typer.Option(envvar="HYDRA_DATA_DIR", help="Directory for the node's blocks and state.")
]
BootstrapOption = Annotated[
    list[str], typer.Option(envvar="HYDRA_BOOTSTRAP", help="Multiaddr of a bootstrap peer. Repeatable.")
]
ListenOption = Annotated[
    str, typer.Option(envvar="HYDRA_LISTEN", help="HOST:PORT for peers. Default: loopback if all peers are local.")
]


@dataclass(frozen=True, kw_only=True)
class ConfigOptions:
    """A group whose options are attributes of `Config`."""


def open_client(output: Output, *groups: ConfigOptions, **more: object) -> Client:
    """Return the client that the options and `more` attributes of `Config` describe. It talks through `output`."""
    given = {name: value for group in groups for name, value in asdict(group).items()} | more
    config = Config.load(**{name: value for name, value in given.items() if value})
    if isinstance(output, InteractiveOutput):
        return Client(config, on_event=output.report, confirm=output.confirm)
    return Client(config, on_event=output.report)


@dataclass(frozen=True, kw_only=True)
class ChainOptions(ConfigOptions):
    """The options of a command that reads the chain."""

    rpc: RpcOption = ""
    deployment: Annotated[
        Path | None,
        typer.Option(envvar="HYDRA_DEPLOYMENT", help="File with the contract addresses. Default: the local devnet's."),
    ] = None


@dataclass(frozen=True, kw_only=True)
class KeystoreOptions(ConfigOptions):
    """The option of a command that manages wallets."""

    keystore: Annotated[Path | None, typer.Option(envvar="HYDRA_KEYSTORE", help="Wallet keystore directory.")] = None


@dataclass(frozen=True, kw_only=True)
class WalletOptions(KeystoreOptions):
    """The options that choose one wallet."""

    wallet: WalletOption = ""


@dataclass(frozen=True, kw_only=True)
class UnlockOptions(WalletOptions):
    """The options that choose one wallet and unlock it."""

    password_file: PasswordFileOption = None


@dataclass(frozen=True, kw_only=True)
class AccountOptions(ChainOptions, WalletOptions):
    """The options of a command that reads a wallet's state on chain, which needs no password."""


@dataclass(frozen=True, kw_only=True)
class SignerOptions(AccountOptions, UnlockOptions):
    """The options of a command that sends transactions."""


@dataclass(frozen=True, kw_only=True)
class StoreOptions(ConfigOptions):
    """The options that locate a node's data directory."""

    wallet: WalletOption = ""
    data_dir: DataDirOption = None


@dataclass(frozen=True, kw_only=True)
class SwarmOptions(ConfigOptions):
    """The options of a command that fetches content from peers."""

    bootstrap: BootstrapOption = field(default_factory=list)
    ipfs_api: Annotated[
        str | None, typer.Option(envvar="HYDRA_IPFS_API", help="Multiaddr of a Kubo daemon's RPC API to bridge to.")
    ] = None


@dataclass(frozen=True, kw_only=True)
class GuestOptions(SwarmOptions, StoreOptions):
    """The options of a command that fetches content into a node's block store, but does not run the node."""


@dataclass(frozen=True, kw_only=True)
class FetchOptions(GuestOptions, SignerOptions):
    """The options of a command that names data. It unlocks the wallet only for campaign:N or for sealed data."""


@dataclass(frozen=True, kw_only=True)
class NodeOptions(FetchOptions):
    """The options of a command that runs a wallet's node."""

    listen: ListenOption = ""
    upload_limit: Annotated[
        float | None, typer.Option(envvar="HYDRA_UPLOAD_LIMIT", min=0.001, help="Upload cap in MB/s.")
    ] = None


@dataclass(frozen=True, kw_only=True)
class WorkerNodeOptions(NodeOptions):
    """The options of a trainer's or validator's node, whose stake lets it publish its address on chain."""

    announce: Annotated[str, typer.Option(help="Public IP to publish on chain for good. Needs a --listen port.")] = ""
