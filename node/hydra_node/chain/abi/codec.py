"""Conversion between ABI values and the bindings' types, in which structs are dataclasses and enums are `IntEnum`s."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

from eth_abi.abi import encode, is_encodable
from eth_hash.auto import keccak
from eth_utils.abi import collapse_if_tuple, function_abi_to_4byte_selector
from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.artifacts import array_element, load, type_name
from hydra_node.chain.bindings import structs
from hydra_node.chain.enums import ENUMS
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from web3 import Web3


@lru_cache(4096)
def _checksummed(address: str) -> str:
    """Return a lowercase address in the spelling of EIP-55. `to_checksum_address` would first validate it at length."""
    digits = address.removeprefix("0x")
    hashed = keccak(digits.encode()).hex()
    letters = [digit.upper() if mark >= "8" else digit for digit, mark in zip(digits, hashed, strict=False)]
    return "0x" + "".join(letters)


@cache
def offline_web3() -> Web3:
    """Return a shared `Web3` that only decodes."""
    from hydra_node.chain.rpc.provider import create_web3

    return create_web3()


def encode_call(contract: str, function: str, args: Sequence[Any]) -> bytes:
    """Return the calldata for a function. Raises `HydraError`."""
    abi = load(contract).function(function)
    return function_abi_to_4byte_selector(abi) + encode_params(abi["inputs"], args, function)


def encode_values(prefix: Sequence[str], contract: str, function: str, values: Sequence[Any]) -> bytes:
    """Return `abi.encode` of values that have the types `prefix`, followed by those of a function's parameters."""
    params: list[Any] = [*({"name": "", "type": kind} for kind in prefix), *load(contract).function(function)["inputs"]]
    return encode_params(params, values, function)


def encode_params(params: Sequence[Any], values: Sequence[Any], where: str) -> bytes:
    """Return `abi.encode` of values for ABI parameters. Raises `HydraError`, prefixed with `where`."""
    return encode([collapse_if_tuple(each) for each in params], to_abi(params, values, where))


def to_abi(params: Sequence[Any], args: Sequence[Any], where: str) -> tuple[Any, ...]:
    """Validate arguments and convert them for web3.py. Raises `HydraError`, prefixed with `where`."""
    if len(params) != len(args):
        raise HydraError(f"{where} was given {len(args)} values", expected=f"{len(params)}")
    return tuple(_convert(param, value, where) for param, value in zip(params, args, strict=True))


def _convert(param: Any, value: Any, where: str) -> Any:
    kind = param["type"]
    label = f"{where}: {param['name']}"
    if kind.endswith("]") and kind.endswith(("[]", f"[{len(value)}]")):
        return [_convert(array_element(param), each, where) for each in value]
    if kind == "tuple":
        if dataclasses.is_dataclass(value):
            value = [getattr(value, field.name) for field in dataclasses.fields(value)]
        return to_abi(param["components"], value, label)
    valid = not kind.endswith("]") and is_encodable(kind, value)
    # The encoder would silently pad a bytesN value that is too short.
    if not valid or (kind.startswith("bytes") and kind not in ("bytes", f"bytes{len(value)}")):
        raise HydraError(f"{label} is not a valid {kind}")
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
    if param["type"] == "address" and value.islower():  # those of logs and reverts are not checksummed yet
        return _checksummed(value)
    enum = ENUMS.get(type_name(param))
    return enum(value) if enum and value in enum.__members__.values() else value
