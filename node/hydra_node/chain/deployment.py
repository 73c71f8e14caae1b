"""The deployment file: the contract addresses on one chain, as JSON."""

import contextlib
import hashlib
from pathlib import Path
from typing import Annotated, Self

import msgspec
from msgspec import Meta, ValidationError, structs

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.client import Rpc
from hydra_node.errors import HydraError
from hydra_node.system import release as releases
from hydra_node.system import terminal
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.schema import Document

MAX_FILE = 64 * 1024


class InvalidDeploymentError(HydraError):
    """The deployment file is missing, corrupt or does not match the chain."""


def chain_name(rpc: Rpc) -> str:
    """Return a name of the chain for use in file names. It changes when a devnet is reset."""
    if rpc.chain_id not in LOCAL_CHAINS and rpc.host_key is None:
        return str(rpc.chain_id)  # its nodes may have pruned the genesis block
    # A host can copy another chain's ID and genesis block, and would then write into that chain's event store.
    owner = str(rpc.chain_id) if rpc.host_key is None else hosted_url.label_of(rpc.host_key)
    return f"{owner}-{rpc.w3.eth.get_block(0)['hash'][:4].hex()}"


def _checksummed(field: str, address: str) -> str:
    from eth_utils.address import to_checksum_address

    try:
        return to_checksum_address(address)
    except ValueError:
        raise ValueError(f"{field[:80]}: {address[:80]!r} is not an address") from None


class Origin(Document, frozen=True, kw_only=True):
    """How the contracts were created, from which `contracts.plan` derives their addresses."""

    factory: str
    parameters: Annotated[dict[str, int | str], Meta(max_length=64)]

    def _validate(self) -> None:
        structs.force_setattr(self, "factory", _checksummed("factory", self.factory))


class _Stamp(msgspec.Struct):
    """What the deployment files of all releases have in common."""

    release: str = ""


class Deployment(Document, frozen=True, kw_only=True, omit_defaults=True):
    """The contract addresses on one chain. `block` is the first deployment block, where event scans start.

    `release` is the version of Hydra that created the contracts. Later releases may only add fields with defaults.
    """

    chain_id: Annotated[int, Meta(ge=1)]
    block: Annotated[int, Meta(ge=0)]
    addresses: Annotated[dict[str, str], Meta(min_length=1, max_length=64)]
    origin: Origin | None = None
    release: Annotated[str, Meta(max_length=64)] = ""

    def _validate(self) -> None:
        addresses = {name: _checksummed(f"addresses.{name}", address) for name, address in self.addresses.items()}
        structs.force_setattr(self, "addresses", addresses)

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read a deployment file. Raises `InvalidDeploymentError`, `OtherReleaseError`."""
        try:
            with path.open("rb") as file:
                raw = file.read(MAX_FILE)
        except OSError as error:
            raise InvalidDeploymentError(
                f"the deployment file {path} cannot be read ({error.strerror})",
                remedy="get it from the network operator, then run: hydra-node config set deployment FILE",
            ) from None
        text = raw.decode(terminal.encoding_of(raw), errors="replace").encode()
        try:
            return cls.from_json(text)
        except ValidationError as error:
            with contextlib.suppress(ValueError, RecursionError):
                theirs = msgspec.json.decode(text, type=_Stamp).release
                if theirs and not releases.is_compatible(theirs):
                    raise releases.mismatch_error("this network", theirs) from None
            raise InvalidDeploymentError(f"the deployment file {path} is corrupt ({error})") from None

    def save(self, path: Path) -> None:
        """Write the file atomically."""
        private_directory(path.parent)
        write_private(path, msgspec.json.format(self.to_json()) + b"\n")

    def address(self, name: str) -> str:
        """Return a contract's address. Raises `InvalidDeploymentError` if it is not in the deployment."""
        if name not in self.addresses:
            raise InvalidDeploymentError(
                f"the deployment has no contract {name!r}", expected=", ".join(sorted(self.addresses))
            )
        return self.addresses[name]

    @property
    def fingerprint(self) -> str:
        """Hex digits that distinguish deployments on the same chain, too many for a link's author to match."""
        return hashlib.sha256(self.replace(release="").to_json()).hexdigest()[:20]

    @property
    def is_older(self) -> bool:
        """Whether it names an earlier release than this one."""
        return releases.is_older(self.release)

    def mismatch(self) -> releases.OtherReleaseError:
        """Return the error for contracts that this release's code did not create."""
        error = releases.mismatch_error("this network", self.release)
        if self.is_older:
            error.remedy += "; balance, claim, unstake and leave still work"
        return error

    def check(self, rpc: Rpc) -> None:
        """Verify the chain ID and that every address has code. Raises `WrongChainError`, `InvalidDeploymentError`."""
        rpc.check_chain(self.chain_id)
        for name, address in self.addresses.items():
            if rpc.request("eth_getCode", address, "latest") == "0x":
                raise InvalidDeploymentError(
                    f"there is no {name} at {address} on chain {self.chain_id}",
                    remedy="if the chain was reset, get its new deployment file or deploy again",
                )
