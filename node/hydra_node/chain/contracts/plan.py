"""Compute the creation code and the address of each contract of a deployment from its parameters.

`plan.json` lists the parameters of each profile, each contract's constructor arguments, and which contracts may call
which. Contracts are created with CREATE2, so their addresses follow from all of this. Deploying and verifying both use
`contracts_of`. The brownie scripts import this module too, so it may use only the packages that brownie's environment
has.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from typing import Any, Self

from eth_hash.auto import keccak
from eth_utils.address import to_canonical_address, to_checksum_address

from hydra_node.chain.abi import artifacts
from hydra_node.chain.addresses import parse_address
from hydra_node.errors import HydraError

TOKEN = "HydraToken"  # noqa: S105  the name under which a deployment lists its token, also an existing one
DECIMALS = 18
"""The decimals of HYDRA, and of the amounts in `plan.json`."""

Values = Mapping[str, int | str]
"""The value of every parameter of a deployment, by name."""


class Profile(StrEnum):
    """A preset of the contracts' parameters, whose delays are days (public), minutes (testnet) or seconds (devnet)."""

    PUBLIC = "public"
    TESTNET = "testnet"
    DEVNET = "devnet"


class Unit(StrEnum):
    """The type of a deployment parameter in `plan.json`. An amount is in the token's smallest unit."""

    AMOUNT = "amount"
    NUMBER = "number"
    ADDRESS = "address"
    KEY = "key"


@dataclass(frozen=True, slots=True)
class PlannedContract:
    """One contract that a deployment creates, and the address that it will have.

    Attributes:
        name: The name of the Solidity contract.
        address: Its CREATE2 address.
        code: Its creation code, followed by the constructor's arguments.
        controllers: The names of the contracts that may call its restricted functions.
    """

    name: str
    address: str
    code: bytes
    controllers: tuple[str, ...]


class Parameters:
    """The settings with which to deploy the contracts: a preset `profile`, and `overrides` of single values.

    For example: `Parameters("testnet", token=address, appeal_seconds=600)`.
    """

    def __init__(self, profile: str = Profile.DEVNET, /, **overrides: int | str) -> None:
        self.profile = profile
        self.overrides = overrides

    @classmethod
    def nearest(cls, values: Values, decimals: int = DECIMALS) -> Self:
        """Describe a deployment's parameter `values` as the preset profile with the fewest overrides to give them."""
        candidates = []
        for profile in Profile:
            usual = cls(profile).values(str(values["deployer"]), decimals)
            candidates.append(cls(profile, **{name: values[name] for name in usual if values[name] != usual[name]}))
        return min(candidates, key=lambda candidate: len(candidate.overrides))

    @property
    def token(self) -> str:
        """The address of an existing ERC-20 to pay in, or "" if the deployment creates HYDRA. Raises HydraError."""
        return str(_parse("token", self.overrides.get("token", "")))

    def values(self, deployer: str, decimals: int = DECIMALS) -> dict[str, int | str]:
        """Return the value of every deployment parameter by name: the profile's defaults, with the overrides applied.

        Args:
            deployer: The account that deploys, which is also the default treasury and guardian.
            decimals: The token's decimals. The profile's amounts are scaled to them; overrides are not.

        Raises:
            HydraError: The profile or a name is unknown, or a value is invalid.
        """
        if self.profile not in set(Profile):
            raise HydraError(f"unknown profile {self.profile!r}", expected=f"one of {', '.join(Profile)}")
        settable = [name for name in parameter_names() if name != "deployer"]
        unknown = self.overrides.keys() - settable
        if unknown:
            raise HydraError(f"unknown parameter {min(unknown)!r}", expected=f"one of {', '.join(settable)}")
        values = {}
        for name, entry in _plan()["parameters"].items():
            default = entry.get(self.profile, deployer)
            if entry["unit"] == Unit.AMOUNT:
                # Multiplying first keeps the result exact for amounts of less than one token.
                default = default * 10**decimals // 10**DECIMALS
            values[name] = _parse(name, self.overrides.get(name, default))
        return values


def parameter_names() -> list[str]:
    """Return the names of all parameters with which this release deploys the contracts."""
    return list(_plan()["parameters"])


def parse_values(untrusted: Values) -> dict[str, int | str]:
    """Validate the parameters from an untrusted deployment file, and return them in canonical form.

    Raises:
        HydraError: A parameter is missing, unknown or invalid.
    """
    if untrusted.keys() != set(parameter_names()):
        raise HydraError("the deployment has other parameters than this release", remedy="use its release")
    return {name: _parse(name, untrusted[name]) for name in parameter_names()}


def contracts_of(factory: str, values: Values) -> list[PlannedContract]:
    """Return the code and address of each contract that the contract at `factory` creates for the parameter `values`.

    The contracts are in the order of their creation.
    """
    unused = {"BlockhashBeacon" if values["drand_key"] else "DrandBeacon"}
    if values["token"]:
        unused.add(TOKEN)
    known = dict(values)
    contracts = []
    for step in _plan()["contracts"]:
        name = step["name"]
        if name in unused:
            continue
        arguments = b"".join(_encode(known[argument]) for argument in step["arguments"])
        code = bytes.fromhex(artifacts.load(name).bytecode.removeprefix("0x")) + arguments
        address = create2_address(factory, code)
        known[step.get("serves_as", name)] = address
        contracts.append(PlannedContract(name, address, code, tuple(step["controllers"])))
    return contracts


def create2_address(factory: str, code: bytes) -> str:
    """Return the address at which the contract at `factory` creates a contract from this creation `code` (EIP-1014)."""
    return to_checksum_address(keccak(b"\xff" + to_canonical_address(factory) + bytes(32) + keccak(code))[-20:])


def addresses_of(factory: str, values: Values) -> dict[str, str]:
    """Compute the addresses of a deployment's token and contracts, by name, from its factory and parameter values."""
    created = {contract.name: contract.address for contract in contracts_of(factory, values)}
    return {TOKEN: str(values["token"])} | created


@cache
def _plan() -> Any:
    return json.loads((artifacts.ARTIFACTS / "plan.json").read_bytes())


def _parse(name: str, value: int | str) -> int | str:
    unit = Unit(_plan()["parameters"][name]["unit"])
    text = str(value)
    if unit is Unit.ADDRESS:
        return "" if name == "token" and not text else parse_address(text)
    if unit is Unit.KEY:
        digits = text.removeprefix("0x").lower()
        if not re.fullmatch("([0-9a-f]{256})?", digits):
            raise HydraError(f"{name} is invalid", expected="the 256 hex digits of a public key on BN254")
        return digits
    if not re.fullmatch("[0-9]{1,60}", text):
        expected = "a non-negative integer, in seconds, bytes or the token's smallest unit"
        raise HydraError(f"{name} is {text[:80]!r}", expected=expected)
    return int(text)


def _encode(argument: int | str) -> bytes:
    """Return an argument's ABI encoding. All constructors take static types, which are sequences of words."""
    if isinstance(argument, int):
        return argument.to_bytes(32)
    return bytes.fromhex(argument.removeprefix("0x")).rjust(32, b"\0")
