"""The file `network.json`, by which `hydra-node devnet up` tells other commands how to reach the running devnet."""

from pathlib import Path

from msgspec import ValidationError

from hydra_node.errors import HydraError
from hydra_node.system import filesystem
from hydra_node.system.schema import Document

NAME = "network.json"
DEPLOYMENT = "deployment.json"
"""The name of the file in a devnet's folder that holds the contracts' addresses."""


class InvalidNetworkFileError(HydraError):
    """The file `network.json`, which holds the addresses of the local devnet, is corrupt."""


class Network(Document, frozen=True, kw_only=True):
    """How to reach a running devnet: the URL of its chain, `rpc`, and the addresses of its `bootstrap` peers."""

    rpc: str
    bootstrap: tuple[str, ...] = ()


def read(directory: Path) -> Network | None:
    """Return the addresses of the devnet whose folder is `directory`, or None if it has no `network.json`.

    Raises:
        InvalidNetworkFileError: The file is corrupt.
    """
    path = directory / NAME
    try:
        return Network.from_json(filesystem.read_shared(path))
    except FileNotFoundError:
        return None
    except ValidationError:
        raise InvalidNetworkFileError(f"{path} is corrupt", remedy="run: hydra-node devnet up") from None


def write(directory: Path, rpc: str, bootstrap: tuple[str, ...]) -> None:
    """Save the chain's URL and the bootstrap peers' addresses as `network.json` in a devnet's folder, `directory`."""
    network = Network(rpc=rpc, bootstrap=bootstrap)
    filesystem.write_private(filesystem.private_directory(directory) / NAME, network.to_json())
