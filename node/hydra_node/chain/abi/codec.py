"""Encode contract calls, and convert decoded ABI values to the Python types in `chain.bindings` and `chain.enums`."""

import dataclasses
from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from typing import Any, cast

from eth_abi.abi import encode, is_encodable
from eth_abi.codec import ABICodec
from eth_abi.decoding import StringDecoder
from eth_abi.registry import registry
from eth_hash.auto import keccak
from eth_utils.abi import collapse_if_tuple, function_abi_to_4byte_selector
from eth_utils.address import to_checksum_address

from hydra_node.chain.abi.artifacts import array_element, load, type_name
from hydra_node.chain.bindings import structs
from hydra_node.chain.enums import ENUMS
from hydra_node.errors import HydraError


@lru_cache(4096)
def _checksummed(address: str) -> str:
    """Return a lowercase address in the spelling of EIP-55. `to_checksum_address` would first validate it at length."""
    digits = address.removeprefix("0x")
    hashed = keccak(digits.encode()).hex()
    letters = [digit.upper() if mark >= "8" else digit for digit, mark in zip(digits, hashed, strict=False)]
    return "0x" + "".join(letters)


@cache
def lenient_codec() -> ABICodec:
    """Return an ABI encoder and decoder that accepts any bytes as a string.

    Solidity does not validate UTF-8, so with strict decoding anyone could emit a log that stops every reader.
    """
    lenient = cast(Any, registry).copy()
    lenient.unregister_decoder("string")
    lenient.register_decoder("string", cast(Any, StringDecoder)(handle_string_errors="backslashreplace"))
    return ABICodec(lenient)


def encode_call(contract: str, function: str, args: Sequence[Any]) -> bytes:
    """Return the calldata that calls a `function` of a packaged `contract` with `args`: its selector and arguments.

    Raises:
        HydraError: The function is unknown, or an argument does not fit its Solidity type.
    """
    abi = load(contract).function(function)
    return function_abi_to_4byte_selector(abi) + encode_params(abi["inputs"], args, function)


def encode_values(prefix: Sequence[str], contract: str, function: str, values: Sequence[Any]) -> bytes:
    """ABI-encode `values` that have the Solidity types in `prefix`, followed by the types of a function's parameters.

    The result equals Solidity's `abi.encode`, so Python can compute the hash that a contract does.
    """
    params: list[Any] = [*({"name": "", "type": kind} for kind in prefix), *load(contract).function(function)["inputs"]]
    return encode_params(params, values, function)


def encode_params(params: Sequence[Any], values: Sequence[Any], where: str) -> bytes:
    """ABI-encode `values`, whose types the ABI entries `params` give, like Solidity's `abi.encode`.

    Raises:
        HydraError: A value does not fit its type. The message begins with `where`.
    """
    return encode([collapse_if_tuple(each) for each in params], to_abi(params, values, where))


def to_abi(params: Sequence[Any], args: Sequence[Any], where: str) -> tuple[Any, ...]:
    """Check Python `args` against the ABI entries `params`, and convert them for the encoder. Structs become tuples.

    Raises:
        HydraError: An argument is missing or does not fit its type. The message begins with `where`.
    """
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
    """Convert a raw decoded `value` with the ABI entry `param` to its Python type, such as a dataclass or an enum."""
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
    # A value that the enum lacks stays an integer, so that an unknown state cannot make a whole event undecodable.
    return enum(value) if enum and value in enum.__members__.values() else value
