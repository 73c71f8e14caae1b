"""ABI encoding through web3.py, with the bindings' types: structs are dataclasses and enums are `IntEnum`s."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any

from eth_utils.abi import collapse_if_tuple
from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.artifacts import array_element, load, type_name
from hydra_node.chain.bindings import structs
from hydra_node.chain.enums import ENUMS
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from web3 import Web3


class InvalidArgumentError(HydraError):
    """An argument does not match its ABI type."""


@cache
def offline_web3() -> Web3:
    """Return a shared `Web3` that only encodes and decodes."""
    from hydra_node.chain.rpc.provider import create_web3

    return create_web3()


@cache
def _factory(contract: str, function: str) -> Any:
    # web3.py searches the whole ABI on every call, so it gets only the entry that it needs.
    return offline_web3().eth.contract(abi=[load(contract).function(function)])


def encode_call(contract: str, function: str, args: Sequence[Any]) -> bytes:
    """Return the calldata for a function name or signature. Raises `InvalidArgumentError`, `UnknownFunctionError`."""
    factory = _factory(contract, function)
    (abi,) = factory.abi
    return bytes.fromhex(factory.encode_abi(abi["name"], to_abi(abi["inputs"], args, function))[2:])


def encode_values(prefix: Sequence[str], contract: str, function: str, values: Sequence[Any]) -> bytes:
    """Return `abi.encode` of values that have the types `prefix`, followed by those of a function's parameters."""
    params: list[Any] = [*({"name": "", "type": kind} for kind in prefix), *load(contract).function(function)["inputs"]]
    return encode_params(params, values, function)


def encode_params(params: Sequence[Any], values: Sequence[Any], where: str) -> bytes:
    """Return `abi.encode` of values for ABI parameters. Raises `InvalidArgumentError`, prefixed with `where`."""
    return offline_web3().codec.encode([collapse_if_tuple(each) for each in params], to_abi(params, values, where))


def encode_deployment(contract: str, args: Sequence[Any]) -> bytes:
    """Return the creation bytecode followed by the constructor arguments. Raises `InvalidArgumentError`."""
    abi = load(contract).entries("constructor")
    values = to_abi(abi[0]["inputs"] if abi else [], args, f"the constructor of {contract}")
    factory = offline_web3().eth.contract(abi=abi, bytecode=load(contract).bytecode)
    return bytes.fromhex(factory.constructor(*values).data_in_transaction[2:])


def to_abi(params: Sequence[Any], args: Sequence[Any], where: str) -> tuple[Any, ...]:
    """Validate arguments and convert them for web3.py. Raises `InvalidArgumentError`, prefixed with `where`."""
    if len(params) != len(args):
        raise InvalidArgumentError(f"{where} was given {len(args)} values", expected=f"{len(params)}")
    return tuple(_convert(param, value, where) for param, value in zip(params, args, strict=True))


def _convert(param: Any, value: Any, where: str) -> Any:
    kind, label = param["type"], f"{where}: {param['name']}"
    if kind.endswith("]") and kind.endswith(("[]", f"[{len(value)}]")):
        return [_convert(array_element(param), each, where) for each in value]
    if kind == "tuple":
        if dataclasses.is_dataclass(value):
            value = [getattr(value, field.name) for field in dataclasses.fields(value)]
        return to_abi(param["components"], value, label)
    valid = not kind.endswith("]") and offline_web3().is_encodable(kind, value)
    # The encoder would silently pad a bytesN value that is too short.
    if not valid or (kind.startswith("bytes") and kind not in ("bytes", f"bytes{len(value)}")):
        raise InvalidArgumentError(f"{label} is not a valid {kind}")
    return to_checksum_address(value) if kind == "address" else value


def from_abi(param: Any, value: Any) -> Any:
    """Convert a value decoded by web3.py to its type in the bindings."""
    if isinstance(value, bytes):  # includes indexed arrays and structs, of which a log holds only the hash
        return value
    if param["type"].endswith("]"):
        return [from_abi(array_element(param), each) for each in value]
    if param["type"] == "tuple":
        values = value.values() if isinstance(value, Mapping) else value
        fields = [from_abi(each, field) for each, field in zip(param["components"], values, strict=True)]
        struct = getattr(structs, type_name(param), None)
        return tuple(fields) if struct is None else struct(*fields)
    if param["type"] == "address" and value.islower():  # revert arguments are not checksummed yet
        return to_checksum_address(value)
    enum = ENUMS.get(type_name(param))
    return enum(value) if enum and value in enum.__members__.values() else value
