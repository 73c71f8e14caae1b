import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.amounts import (
    MAX_AMOUNT,
    WEI_PER_HYDRA,
    InvalidAmountError,
    describe_hydra,
    format_hydra,
    parse_hydra,
    pluralize,
)


@given(st.integers(min_value=0, max_value=MAX_AMOUNT))
def test_format_and_parse_round_trip(wei: int) -> None:
    assert parse_hydra(format_hydra(wei, "exact")) == wei


@given(st.integers(min_value=0, max_value=2**96))
def test_a_shown_balance_can_be_spent_and_a_shown_minimum_suffices(wei: int) -> None:
    assert wei * 999 // 1000 <= parse_hydra(format_hydra(wei)) <= wei
    assert wei <= parse_hydra(format_hydra(wei, "up")) <= wei * 1001 // 1000


def test_amounts_are_rounded_for_people() -> None:
    assert format_hydra(494336583449408907460) == "494.33 HYDRA"
    assert format_hydra(494336583449408907460, "up") == "494.34 HYDRA"
    assert format_hydra(1234567 * 10**9) == "0.001234 HYDRA"


@pytest.mark.parametrize(
    ("text", "wei"),
    [
        ("1.5 HYDRA", 3 * WEI_PER_HYDRA // 2),
        ("1.5", 3 * WEI_PER_HYDRA // 2),
        ("  2hydra ", 2 * WEI_PER_HYDRA),
        ("0.000000000000000001 HYDRA", 1),
        ("250 wei", 250),
        ("0", 0),
    ],
)
def test_valid_amounts_are_parsed(text: str, wei: int) -> None:
    assert parse_hydra(text) == wei


@pytest.mark.parametrize(
    "text",
    [
        "",
        "HYDRA",
        "-1",
        "+1",
        "1e18",
        "1,000",
        "1.",
        ".5",
        "1.5 wei",
        "0.0000000000000000001",
        "1 ETH",
        "١",
        "1" * 78,
        "nan",
    ],
)
def test_invalid_amounts_are_rejected(text: str) -> None:
    with pytest.raises(InvalidAmountError, match="is not an amount"):
        parse_hydra(text)


def test_format_keeps_the_sign_and_strips_zeros() -> None:
    assert format_hydra(WEI_PER_HYDRA) == "1 HYDRA"
    assert (describe_hydra(1), describe_hydra(0)) == ("under 0.000001 HYDRA", "0 HYDRA")
    assert format_hydra(1) == "0.000000000000000001 HYDRA"
    assert format_hydra(-3 * WEI_PER_HYDRA // 2) == "-1.5 HYDRA"


def test_count_of_one_is_singular() -> None:
    assert [pluralize(count, "item") for count in (0, 1, 2)] == ["0 items", "1 item", "2 items"]
