"""Items are bought in the order of the queue, and at their full price."""

from hypothesis import given
from hypothesis import strategies as st

from hydra_validator.scoring.pay import Claim, InvitedPlace, Purchase, divide_budget
from hydra_validator.scoring.rule import BUCKETS, ORDINARY

STRANGERS = st.builds(
    Claim, st.lists(st.integers(0, ORDINARY), max_size=9), st.just(0), st.sets(st.integers(0, 8)), st.none()
)


def test_the_first_is_paid_in_full_and_items_beyond_the_budget_are_not_bought() -> None:
    claims = [Claim([ORDINARY] * 8), Claim([ORDINARY, 0, ORDINARY, ORDINARY]), Claim([ORDINARY])]
    assert divide_budget(109, 10, claims) == [Purchase(80), Purchase(20, (3,)), Purchase(0, (0,))]


def test_bonuses_come_from_the_invitation_after_all_of_its_items() -> None:
    place = InvitedPlace("key", 5)
    claims = [Claim([BUCKETS] * 2, extra=500, invitation=place), Claim([ORDINARY] * 2, invitation=place)]
    assert divide_budget(1000, 10, claims) == [Purchase(30), Purchase(20)]


def test_an_invitation_that_a_host_has_extended_earns_no_more_than_it_has_set_aside() -> None:
    claims = [Claim([BUCKETS] * 2, extra=500, invitation=InvitedPlace("key", size)) for size in (2, 4, 6)]
    assert divide_budget(60, 10, claims) == [Purchase(20)] * 3


def test_unchecked_items_take_half_of_the_budget_whoever_is_invited_later() -> None:
    claims = [Claim([ORDINARY] * 6, unchecked=range(6))]
    invited = Claim([ORDINARY] * 4, unchecked=range(4), invitation=InvitedPlace("key", 4))
    assert divide_budget(100, 10, claims) == [Purchase(50, (5,))]
    assert divide_budget(100, 10, [*claims, invited]) == [Purchase(50, (5,)), Purchase(40)]


@given(st.integers(0, 500), st.integers(1, 70), st.lists(STRANGERS, max_size=6))
def test_no_later_claim_changes_an_earlier_purchase(budget: int, price: int, claims: list[Claim]) -> None:
    bought = divide_budget(budget, price, claims)
    assert bought[:-1] == divide_budget(budget, price, claims[:-1])
    assert sum(each.amount for each in bought) <= budget
