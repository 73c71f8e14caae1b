"""Parsing and formatting of amounts. An amount is always an `int` of wei; 1 HYDRA is 10^18 wei."""

from __future__ import annotations

import re
from typing import Literal

from hydra_node.errors import HydraError

DECIMALS = 18
WEI_PER_HYDRA: int = 10**DECIMALS
MAX_AMOUNT = 2**256 - 1
Rounding = Literal["down", "up", "exact"]
_NEGLIGIBLE_WEI = 10**12
_SIGNIFICANT_DIGITS = 4

_HYDRA = re.compile(r"([0-9]{1,78})(?:\.([0-9]{1,18}))?(?:\s*HYDRA)?", re.IGNORECASE | re.ASCII)
_WEI = re.compile(r"([0-9]{1,78})\s*wei", re.IGNORECASE | re.ASCII)


_GAS_PRICE = re.compile(r"([0-9]{1,18})(?:\.([0-9]{1,9}))?\s*gwei", re.IGNORECASE | re.ASCII)
WEI_PER_GWEI = 10**9


class InvalidGasPriceError(HydraError):
    """The string is not a valid gas price."""

    def __init__(self, text: str) -> None:
        super().__init__(f"{text[:80]!r} is not a valid gas price", expected='a number such as "30 gwei", or "250 wei"')


class InvalidAmountError(HydraError):
    """The string is not a valid HYDRA amount."""

    def __init__(self, text: str) -> None:
        super().__init__(
            f"{text[:80]!r} is not an amount",
            expected='a number such as "1.5 HYDRA" with at most 18 decimals, or "250 wei"',
        )


def parse_hydra(text: str) -> int:
    """Parse a token amount.

    Args:
        text: An amount such as "1.5 HYDRA", "1.5" or "250 wei", without sign, exponent or separators.

    Returns:
        The amount in wei.

    Raises:
        InvalidAmountError: The text is malformed, has more than 18 decimals or overflows a uint256.
    """
    text = text.strip()
    if wei := _WEI.fullmatch(text):
        amount = int(wei[1])
    elif hydra := _HYDRA.fullmatch(text):
        amount = int(hydra[1]) * WEI_PER_HYDRA + int((hydra[2] or "").ljust(DECIMALS, "0"))
    else:
        raise InvalidAmountError(text)
    if amount > MAX_AMOUNT:
        raise InvalidAmountError(text)
    return amount


def parse_gas_price(text: str) -> int:
    """Parse "30 gwei", "1.5 gwei" or "250 wei" to wei per gas. Raises `InvalidGasPriceError`."""
    text = text.strip()
    if wei := _WEI.fullmatch(text):
        return int(wei[1])
    if gwei := _GAS_PRICE.fullmatch(text):
        return int(gwei[1]) * WEI_PER_GWEI + int((gwei[2] or "").ljust(9, "0"))
    raise InvalidGasPriceError(text)


def format_gas_price(wei: int) -> str:
    """Format wei per gas exactly, as in "1.5 gwei"."""
    whole, fraction = divmod(wei, WEI_PER_GWEI)
    return f"{whole}{f'.{fraction:09d}'.rstrip('0').rstrip('.')} gwei"


def format_hydra(wei: int, rounding: Rounding = "down") -> str:
    """Format a signed token amount for people, as in "494.33 HYDRA". `parse_hydra` reads it unless it is negative.

    Args:
        wei: The amount. At least two decimals and four significant digits are kept, so only zero is shown as zero.
        rounding: "down" (toward zero) for what someone has or may spend, so that the amount shown is available; "up"
            for what is required, so that the amount shown suffices; "exact" for what the user confirms or sent.
    """
    return f"{_decimal(wei, rounding)} HYDRA"


def describe_hydra(wei: int) -> str:
    """Format an amount like `format_hydra`, but abbreviate the few wei that dividing a reward leaves over."""
    return f"under {format_hydra(_NEGLIGIBLE_WEI)}" if 0 < wei < _NEGLIGIBLE_WEI else format_hydra(wei)


def format_coin(wei: int, rounding: Rounding = "down") -> str:
    """Format an amount of the native coin like `format_hydra`, as in "0.98 ETH"."""
    return f"{_decimal(wei, rounding)} ETH"


def _decimal(wei: int, rounding: Rounding) -> str:
    size = abs(wei)
    unit = 1 if rounding == "exact" else 10 ** min(DECIMALS - 2, max(0, len(str(size)) - _SIGNIFICANT_DIGITS))
    whole, fraction = divmod(size + -size % unit if rounding == "up" else size - size % unit, WEI_PER_HYDRA)
    decimals = f".{fraction:0{DECIMALS}d}".rstrip("0").rstrip(".")
    return f"{'-' if wei < 0 else ''}{whole}{decimals}"


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: "1 item", "2 items"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
