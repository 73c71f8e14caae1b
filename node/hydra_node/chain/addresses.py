"""Parsing of user-supplied account addresses."""

from eth_utils.address import is_checksum_address, is_hex_address, to_checksum_address

from hydra_node.errors import HydraError

ZERO_ADDRESS = "0x" + "0" * 40


def parse_address(text: str) -> str:
    """Return the checksummed address. Mixed-case input must satisfy EIP-55. Raises `HydraError`."""
    digits = text.removeprefix("0x")
    if not is_hex_address(text) or (digits not in (digits.lower(), digits.upper()) and not is_checksum_address(text)):
        raise HydraError(f"{text[:80]!r} is not a valid address", expected="0x and 40 hex digits with a valid checksum")
    return to_checksum_address(text)
