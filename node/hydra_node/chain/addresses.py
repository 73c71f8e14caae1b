"""Parse the Ethereum account addresses that users type."""

from eth_utils.address import is_checksum_address, is_hex_address, to_checksum_address

from hydra_node.errors import HydraError

ZERO_ADDRESS = "0x" + "0" * 40


def parse_address(text: str) -> str:
    """Validate an Ethereum address that a user typed, and return it with the capitals of its EIP-55 checksum.

    Raises:
        HydraError: The text is not 40 hex digits, or has mixed case and a wrong checksum.
    """
    digits = text.removeprefix("0x")
    if not is_hex_address(text) or (digits not in (digits.lower(), digits.upper()) and not is_checksum_address(text)):
        raise HydraError(f"{text[:80]!r} is not a valid address", expected="0x and 40 hex digits with a valid checksum")
    return to_checksum_address(text)
