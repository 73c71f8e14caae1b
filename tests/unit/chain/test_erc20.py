"""A token's answers about itself are a stranger's."""

from unittest.mock import MagicMock

import pytest
from eth_abi.abi import encode

from hydra_node.chain.amounts import Currency
from hydra_node.chain.contracts.erc20 import read_currency
from hydra_node.errors import HydraError

SIX = encode(["uint8"], [6])
UNSAFE = [
    b"\x1b[2J",
    b"<img src=x>",
    b"'; rm -rf ~",
    b"000 USDC",
    b"e6",
    b"wei",
    b"ETH",
    b"US\nDC",
    b"\xff",
    b"A" * 9999,
]


def currency_of(decimals: bytes, symbol: bytes) -> Currency:
    rpc = MagicMock()
    rpc.request.side_effect = ["0x" + decimals.hex(), "0x" + symbol.hex()]
    return read_currency(rpc, "0xToken")


def test_a_symbol_may_be_a_string_or_a_word() -> None:
    assert currency_of(SIX, encode(["string"], ["USDC.e"])) == Currency("USDC.e", 6)
    assert currency_of(SIX, b"MKR".ljust(32, b"\0")).symbol == "MKR"


def test_an_unsafe_or_missing_symbol_is_never_shown() -> None:
    for answer in (b"", b"\xff" * 96, *(encode(["bytes"], [symbol]) for symbol in UNSAFE)):
        assert currency_of(SIX, answer) == Currency("tokens", 6)


@pytest.mark.parametrize("answer", [b"", b"\x06", encode(["uint8"], [255])])
def test_decimals_are_never_guessed(answer: bytes) -> None:
    with pytest.raises(HydraError, match="does not report usable"):
        currency_of(answer, b"")
