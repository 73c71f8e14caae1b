import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.amounts import HYDRA_TOKEN, MAX_AMOUNT, Currency, InvalidAmountError
from hydra_node.system.terminal import pluralize

USDC = Currency("USDC", 6)
CURRENCIES = st.builds(Currency, st.sampled_from(["HYDRA", "USDC.e"]), st.integers(0, 36))


@given(CURRENCIES, st.integers(min_value=0, max_value=MAX_AMOUNT))
def test_format_and_parse_round_trip(currency: Currency, wei: int) -> None:
    assert currency.parse(currency.format(wei, "exact")) == wei


@given(CURRENCIES, st.integers(min_value=0, max_value=2**96))
def test_a_shown_balance_can_be_spent_and_a_shown_minimum_suffices(currency: Currency, wei: int) -> None:
    assert wei * 999 // 1000 <= currency.parse(currency.format(wei)) <= wei
    assert wei <= currency.parse(currency.format(wei, "up")) <= wei * 1001 // 1000


def test_amounts_have_the_decimals_of_their_token() -> None:
    assert USDC.parse("5 USDC") == USDC.parse("5") == 5_000_000
    assert USDC.format(1) == "0.000001 USDC"
    assert Currency("GUSD", 2).at_least("0.001") == 1


@pytest.mark.parametrize("text", ["5 HYDRA", "5 USDC.e", "5 USD", "5000000 wei", "0.0000001", "1.0000001 USDC"])
def test_an_amount_meant_for_another_token_is_refused(text: str) -> None:
    with pytest.raises(InvalidAmountError, match=r"not an amount of USDC.*6 decimals"):
        USDC.parse(text)


def test_amounts_are_rounded_for_people() -> None:
    assert HYDRA_TOKEN.format(494336583449408907460) == "494.33 HYDRA"
    assert HYDRA_TOKEN.format(494336583449408907460, "up") == "494.34 HYDRA"
    assert HYDRA_TOKEN.format(1234567 * 10**9) == "0.001234 HYDRA"


@pytest.mark.parametrize(
    ("text", "wei"),
    [
        ("1.5 HYDRA", 3 * HYDRA_TOKEN.unit // 2),
        ("1.5", 3 * HYDRA_TOKEN.unit // 2),
        ("  2hydra ", 2 * HYDRA_TOKEN.unit),
        ("0.000000000000000001 HYDRA", 1),
        ("250 wei", 250),
        ("0", 0),
    ],
)
def test_valid_amounts_are_parsed(text: str, wei: int) -> None:
    assert HYDRA_TOKEN.parse(text) == wei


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
        HYDRA_TOKEN.parse(text)


def test_format_keeps_the_sign_and_strips_zeros() -> None:
    assert HYDRA_TOKEN.format(HYDRA_TOKEN.unit) == "1 HYDRA"
    assert HYDRA_TOKEN.format(0) == "0 HYDRA"
    assert HYDRA_TOKEN.format(1) == "0.000000000000000001 HYDRA"
    assert HYDRA_TOKEN.format(-3 * HYDRA_TOKEN.unit // 2) == "-1.5 HYDRA"


def test_count_of_one_is_singular() -> None:
    assert [pluralize(count, "item") for count in (0, 1, 2)] == ["0 items", "1 item", "2 items"]
