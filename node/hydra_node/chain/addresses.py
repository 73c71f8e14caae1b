"""Addresses of accounts as people type them."""

from __future__ import annotations

from eth_utils.address import is_checksum_address, is_hex_address, to_checksum_address

from hydra_node.errors import HydraError


class InvalidAccountError(HydraError):
    """A text that looks like an address and is none."""


def parse_address(text: str) -> str:
    """The address with its checksum. Capitals and small letters must agree with it if there are both (EIP-55): they
    show a mistake in typing. Raises `InvalidAccountError`."""
    digits = text.removeprefix("0x")
    if not is_hex_address(text) or (digits not in (digits.lower(), digits.upper()) and not is_checksum_address(text)):
        raise InvalidAccountError(f"{text[:80]!r} is no address", expected="0x and 40 digits as they were given to you")
    return to_checksum_address(text)
