"""`network.json`: default connection settings for all commands, written by `hydra-node devnet up`."""

from pathlib import Path

from msgspec import ValidationError

from hydra_node.errors import HydraError
from hydra_node.system import filesystem
from hydra_node.system.schema import Document

NAME = "network.json"
DEPLOYMENT = "deployment.json"
"""The file beside it that holds the contracts' addresses."""


class InvalidNetworkFileError(HydraError):
    """The network file is malformed."""


class Network(Document, frozen=True, kw_only=True):
    """The chain's RPC URL and the bootstrap peer addresses."""

    rpc: str
    bootstrap: tuple[str, ...] = ()


def read(directory: Path) -> Network | None:
    """Read the network file in `directory`, or return None if there is none. Raises InvalidNetworkFileError."""
    path = directory / NAME
    try:
        return Network.from_json(filesystem.read_shared(path))
    except FileNotFoundError:
        return None
    except ValidationError:
        raise InvalidNetworkFileError(f"{path} is corrupt", remedy="run: hydra-node devnet up") from None


def write(directory: Path, rpc: str, bootstrap: tuple[str, ...]) -> None:
    network = Network(rpc=rpc, bootstrap=bootstrap)
    filesystem.write_private(filesystem.private_directory(directory) / NAME, network.to_json())
