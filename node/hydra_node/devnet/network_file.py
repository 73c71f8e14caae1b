"""How to reach a network: what `hydra-node devnet up` writes and other commands take as their default."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from hydra_node.chain.files import private_directory, write_private
from hydra_node.errors import HydraError

NAME = "network.json"


class InvalidNetworkFileError(HydraError):
    """It does not say how to reach a network."""


class Network(BaseModel):
    """The chain's URL and the addresses of peers to start from."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    rpc: str
    bootstrap: tuple[str, ...] = ()


def read(directory: Path) -> Network | None:
    """The network that was started in `directory`, or None where there is none. Raises InvalidNetworkFileError."""
    path = directory / NAME
    try:
        return Network.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValidationError:
        raise InvalidNetworkFileError(f"{path} is damaged", remedy="run: hydra-node devnet up") from None


def write(directory: Path, rpc: str, bootstrap: tuple[str, ...]) -> None:
    """Keep for the commands of this machine how to reach the network that was started in `directory`."""
    network = Network(rpc=rpc, bootstrap=bootstrap)
    write_private(private_directory(directory) / NAME, network.model_dump_json().encode())


def remove(directory: Path) -> None:
    """Forget a network that has ended."""
    (directory / NAME).unlink(missing_ok=True)
