"""The deployment file: a JSON file with the addresses of Hydra's contracts on one chain."""

import hashlib
from pathlib import Path
from typing import Annotated, Self

import msgspec
from msgspec import Meta, ValidationError, structs

from hydra_node.chain.addresses import ZERO_ADDRESS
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
    """The file with a network's contract addresses is missing or corrupt, or its contracts fail verification."""


def chain_name(rpc: Rpc) -> str:
    """Return a name that identifies the connected chain in file names, so that each chain has its own local state.

    It is the chain ID on a public chain. On other chains it includes the genesis hash, so it changes when a devnet is
    reset.
    """
    if rpc.chain_id not in LOCAL_CHAINS and rpc.host_key is None:
        return str(rpc.chain_id)  # its nodes may have pruned the genesis block
    # A host can copy another chain's ID and genesis block, and would then write into that chain's event store.
    owner = str(rpc.chain_id) if rpc.host_key is None else hosted_url.label_of(rpc.host_key)
    genesis = rpc.block_hash(0)
    if genesis is None:
        raise HydraError(f"{rpc.name} does not have the chain's first block", remedy="use another URL")
    return f"{owner}-{genesis[2:10]}"


def _checksummed(field: str, address: str) -> str:
    from eth_utils.address import to_checksum_address

    try:
        return to_checksum_address(address)
    except ValueError:
        raise ValueError(f"{field[:80]}: {address[:80]!r} is not an address") from None


class Origin(Document, frozen=True, kw_only=True):
    """How a network's contracts were created. Anybody can derive their addresses from this, and so verify their code.

    Attributes:
        factory: The address of the contract that created the others.
        parameters: The value of every parameter in `plan.json`.
    """

    factory: str
    parameters: Annotated[dict[str, int | str], Meta(max_length=64)]

    def _validate(self) -> None:
        structs.force_setattr(self, "factory", _checksummed("factory", self.factory))


class _Stamp(msgspec.Struct):
    """What the deployment files of all releases have in common."""

    release: str = ""


def _release_in(text: bytes) -> str:
    try:
        return msgspec.json.decode(text, type=_Stamp).release
    except ValueError, RecursionError:
        return ""


class Deployment(Document, frozen=True, kw_only=True, omit_defaults=True):
    """The addresses of Hydra's contracts on one chain, as stored in a network's deployment file.

    Later releases may only add fields with defaults.

    Attributes:
        chain_id: The ID of the chain.
        block: The block in which the deployment began, where scans for events start.
        addresses: The checksummed address of each contract, by name.
        origin: How the contracts were created, or None if the file does not say.
        release: The version of Hydra that created the contracts.
    """

    chain_id: Annotated[int, Meta(ge=1)]
    block: Annotated[int, Meta(ge=0)]
    addresses: Annotated[dict[str, str], Meta(min_length=1, max_length=64)]
    origin: Origin | None = None
    release: Annotated[str, Meta(max_length=64)] = ""

    def _validate(self) -> None:
        addresses = {name: _checksummed(f"addresses.{name}", address) for name, address in self.addresses.items()}
        structs.force_setattr(self, "addresses", addresses)

    def loses_tokens_at(self, address: str) -> bool:
        """Return whether `address` is zero or one of these contracts, from which no plain transfer comes back."""
        factories = [self.origin.factory] if self.origin else []
        return address.lower() in map(str.lower, (ZERO_ADDRESS, *factories, *self.addresses.values()))

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read the addresses of a network's contracts from a JSON deployment file.

        Raises:
            InvalidDeploymentError: The file is unreadable or corrupt.
            OtherReleaseError: An incompatible release of Hydra wrote the file.
        """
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
            theirs = _release_in(text)
            if theirs and not releases.is_compatible(theirs):
                raise releases.mismatch_error("this network", theirs) from None
            raise InvalidDeploymentError(f"the deployment file {path} is corrupt ({error})") from None

    @staticmethod
    def release_in(path: Path) -> str:
        """Return the version of Hydra that has written a deployment file, or "" if that is missing or does not say."""
        return _release_in(path.read_bytes()) if path.exists() else ""

    def save(self, path: Path) -> None:
        """Write the contracts' addresses to the JSON deployment file `path`, atomically."""
        private_directory(path.parent)
        write_private(path, msgspec.json.format(self.to_json()) + b"\n")

    def address(self, name: str) -> str:
        """Return the address of the contract with this `name`. Raises `InvalidDeploymentError` if there is none."""
        if name not in self.addresses:
            raise InvalidDeploymentError(
                f"the deployment has no contract {name!r}", expected=", ".join(sorted(self.addresses))
            )
        return self.addresses[name]

    @property
    def fingerprint(self) -> str:
        """A hash of the deployment, as 20 hex digits, that tells it from others on the same chain in file names.

        It is long enough that the author of a malicious link cannot make another deployment match it.
        """
        return hashlib.sha256(self.replace(release="").to_json()).hexdigest()[:20]

    @property
    def is_older(self) -> bool:
        """Whether an earlier release of Hydra created these contracts, so that this release can only withdraw funds."""
        return releases.is_older(self.release)

    def mismatch(self) -> releases.OtherReleaseError:
        """Return, without raising it, the error that tells a user that the network runs another release of Hydra."""
        error = releases.mismatch_error("this network", self.release)
        if self.is_older:
            error.remedy += "; balance, claim, unstake and leave still work"
        return error

    def check(self, rpc: Rpc) -> None:
        """Check that the endpoint serves this deployment's chain, and that there is a contract at each address.

        Raises:
            WrongChainError: The endpoint serves another chain.
            InvalidDeploymentError: An address has no code.
        """
        rpc.check_chain(self.chain_id)
        for name, address in self.addresses.items():
            if rpc.request("eth_getCode", address, "latest") == "0x":
                raise InvalidDeploymentError(
                    f"there is no {name} at {address} on chain {self.chain_id}",
                    remedy="if the chain was reset, get its new deployment file or deploy again",
                )
