"""Who signed a personal message (EIP-191) or typed data (EIP-712): the other half of what a `Wallet` signs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from eth_account import Account
from eth_account.messages import SignableMessage, encode_defunct, encode_typed_data
from eth_keys.exceptions import BadSignature
from eth_utils.exceptions import ValidationError

SIGNATURE_BYTES = 65


def signer_of(message: bytes, signature: bytes) -> str | None:
    """The checksummed address whose wallet signed `message`; None for bytes that are no signature."""
    return _signer(encode_defunct(primitive=message), signature)


def signer_of_typed_data(typed: Mapping[str, Any], signature: bytes) -> str | None:
    """The same for an EIP-712 message, given as the full JSON form."""
    return _signer(encode_typed_data(full_message=dict(typed)), signature)


def _signer(message: SignableMessage, signature: bytes) -> str | None:
    if len(signature) != SIGNATURE_BYTES:
        return None
    try:
        return str(Account.recover_message(message, signature=signature))
    except (BadSignature, ValidationError, ValueError):
        return None
