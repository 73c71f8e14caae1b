"""Parse and format amounts of tokens and of the chain's native coin.

An amount is always an `int` of its currency's smallest unit, which the code calls *wei* whatever the token: 1 HYDRA is
10^18 wei, and 1 USDC is 10^6. Only a `Currency` converts between wei and what people read and type.
"""

import contextlib
import math
import re
from dataclasses import dataclass
from fractions import Fraction
from typing import Literal

from hydra_node.errors import HydraError

MAX_AMOUNT = 2**256 - 1
Amount = str | int
"""A number of whole tokens as a user writes it, such as 100, "0.5" or "100 USDC". It is in wei only if it says so."""
Rounding = Literal["down", "up", "exact"]
_SHOWN_DECIMALS = 2
_SIGNIFICANT_DIGITS = 4

SYMBOL = re.compile(r"[A-Za-z]{2}[A-Za-z0-9._+-]{0,14}")
"""The pattern of the token symbols, such as "USDC", that Hydra is willing to show and parse.

They are safe in a terminal, a shell and a web page. They begin with two letters, so that a symbol such as "e6" or "k"
cannot be mistaken for part of the number before it.
"""
_AMOUNT = re.compile(rf"([0-9]{{1,78}})(?:\.([0-9]{{1,78}}))?\s*({SYMBOL.pattern})?", re.ASCII)


class InvalidAmountError(HydraError):
    """A text that a user gave as an amount of money is malformed, or names another currency."""


@dataclass(frozen=True, slots=True)
class Currency:
    """A token's symbol and decimals, which convert between integer amounts and text such as "1.5 USDC".

    The currency in which a network pays is `ChainClient.currency`.

    Attributes:
        symbol: The name that follows a number, such as "USDC".
        decimals: One token is 10 to this power of the smallest unit, wei.
    """

    symbol: str
    decimals: int

    @property
    def unit(self) -> int:
        """The number of smallest units (wei) in one whole token, such as 10^18."""
        return int(10**self.decimals)

    def parse(self, text: str) -> int:
        """Read an amount that a person has typed.

        Args:
            text: A number of tokens such as "1.5 USDC" or "1.5", without sign, exponent or separators. "250 wei" is
                accepted only for a token with 18 decimals, where it cannot be misunderstood.

        Returns:
            The amount in wei.

        Raises:
            InvalidAmountError: The text is malformed, has another symbol or too many decimals, or overflows a uint256.
        """
        whole, fraction, symbol = split_amount(text)
        is_wei = symbol.lower() == "wei" and self.decimals == ETHER.decimals
        decimals = 0 if is_wei else self.decimals
        is_this_currency = is_wei or symbol.lower() in ("", self.symbol.lower())
        # The digits are joined as text. A float has 53 bits, and would round amounts with 18 decimals.
        wei = int(whole + fraction.ljust(decimals, "0"))
        if not is_this_currency or len(fraction) > decimals or wei > MAX_AMOUNT:
            raise InvalidAmountError(
                f"{text[:80]!r} is not an amount of {self.symbol}, in which this network pays",
                expected=f'a number such as "5 {self.symbol}" with at most {self.decimals} decimals',
            )
        return wei

    def at_least(self, tokens: str) -> int:
        """Convert a decimal number of tokens, such as "0.001", to wei. Round up if the token has too few decimals."""
        return math.ceil(Fraction(tokens) * self.unit)

    def format(self, wei: int, rounding: Rounding = "down") -> str:
        """Format an amount for people, as in "494.33 USDC". `parse` reads the result back unless it is negative.

        Args:
            wei: The amount. At least two decimals and four significant digits are kept, so only zero is shown as zero.
            rounding: "down" (toward zero) for what someone has or may spend, so that the amount shown is available;
                "up" for what is required, so that the amount shown suffices; "exact" for what the user confirms.
        """
        size = abs(wei)
        hidden_digits = min(self.decimals - _SHOWN_DECIMALS, len(str(size)) - _SIGNIFICANT_DIGITS)
        step = 10 ** max(0, hidden_digits)
        if rounding == "up":
            size += -size % step
        elif rounding == "down":
            size -= size % step
        whole, fraction = divmod(size, self.unit)
        decimals = f".{fraction:0{self.decimals}d}".rstrip("0").rstrip(".")
        return f"{'-' if wei < 0 else ''}{whole}{decimals} {self.symbol}"


ETHER = Currency("ETH", 18)
"""The chain's native coin, which pays for gas."""
HYDRA_TOKEN = Currency("HYDRA", 18)
"""The token of devnets and demos. Code that can meet other deployments uses `ChainClient.currency`."""
BASE_UNITS = Currency("base units", 0)
"""A currency that formats amounts as plain wei, for use without a deployment."""


def split_amount(text: str) -> tuple[str, str, str]:
    """Split an amount such as "1.5 USDC" into its whole digits, decimal digits and symbol, whatever the currency.

    Raises:
        InvalidAmountError: The text is not a number with an optional symbol.
    """
    match = _AMOUNT.fullmatch(text.strip())
    if match is None:
        raise InvalidAmountError(
            f"{text[:80]!r} is not an amount", expected="a number such as 1.5, with or without the token's symbol"
        )
    return match[1], match[2] or "", match[3] or ""


def parse_max_fee(text: str) -> int:
    """Parse the most that one transaction may cost in gas, such as "0.05 ETH", to wei. Raises `InvalidAmountError`."""
    # The unit is required, since "30" is more likely meant as a gas price in gwei.
    if text.strip().upper().endswith(ETHER.symbol):
        with contextlib.suppress(InvalidAmountError):
            return ETHER.parse(text)
    raise InvalidAmountError(
        f"{text[:80]!r} is not a valid fee cap", expected='the most that one transaction may cost, such as "0.05 ETH"'
    )


def format_coin(wei: int, rounding: Rounding = "down") -> str:
    """Format an amount of the chain's native coin, which pays for gas, as in "0.98 ETH"."""
    return ETHER.format(wei, rounding)
