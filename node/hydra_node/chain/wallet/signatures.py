"""Build typed data (EIP-712), and recover the address that signed that or a personal message (EIP-191)."""

from collections.abc import Mapping, Sequence
from typing import Any

import hydra_node.chain.preload

from eth_account import Account
from eth_account.messages import SignableMessage, encode_defunct, encode_typed_data
from eth_hash.auto import keccak
from eth_keys.exceptions import BadSignature
from eth_utils.exceptions import ValidationError

SIGNATURE_BYTES = 65
_CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141  # of secp256k1
_RECOVERY_IDS = (27, 28)
_DOMAIN = {"name": "string", "version": "string", "chainId": "uint256", "verifyingContract": "address"}


def typed_data(domain: Mapping[str, object], primary: str, fields: Sequence[tuple[str, str, object]]) -> dict[str, Any]:
    """Return a full EIP-712 message, as a wallet signs it.

    Args:
        domain: The values of "name", "version", "chainId" and "verifyingContract".
        primary: The name of the message's type.
        fields: The name, Solidity type and value of each of the message's fields.
    """
    return {
        "types": {
            "EIP712Domain": [{"name": name, "type": kind} for name, kind in _DOMAIN.items()],
            primary: [{"name": name, "type": kind} for name, kind, _ in fields],
        },
        "primaryType": primary,
        "domain": dict(domain),
        "message": {name: value for name, _, value in fields},
    }


def domain_separator(domain: Mapping[str, object]) -> bytes:
    """Return the EIP-712 hash of a `domain`, which a contract reports as its DOMAIN_SEPARATOR."""
    return bytes(encode_typed_data(full_message=typed_data(domain, "Empty", [])).header)


def typed_data_hash(typed: Mapping[str, Any]) -> bytes:
    """Return the 32 bytes that a wallet signs for a full EIP-712 message."""
    message = encode_typed_data(full_message=dict(typed))
    return keccak(b"\x19" + message.version + message.header + message.body)


def recover_signer(message: bytes, signature: bytes) -> str | None:
    """Return the checksummed signer of a personal message, or None if the signature is malformed."""
    return _signer(encode_defunct(primitive=message), signature)


def recover_typed_data_signer(typed: Mapping[str, Any], signature: bytes) -> str | None:
    """Return the checksummed signer of a full EIP-712 message, or None unless a contract would accept it."""
    return _signer(encode_typed_data(full_message=dict(typed)), signature) if is_canonical(signature) else None


def is_canonical(signature: bytes) -> bool:
    """Return whether an ECDSA signature is in the one form that the contracts accept: a low `s`, and `v` of 27 or 28.

    See EIP-2. Anybody can turn a valid signature into another form that recovers the same signer.
    """
    if len(signature) != SIGNATURE_BYTES:
        return False
    return int.from_bytes(signature[32:64]) <= _CURVE_ORDER // 2 and signature[64] in _RECOVERY_IDS


def _signer(message: SignableMessage, signature: bytes) -> str | None:
    if len(signature) != SIGNATURE_BYTES:
        return None
    try:
        return str(Account.recover_message(message, signature=signature))
    except BadSignature, ValidationError, ValueError:
        return None
