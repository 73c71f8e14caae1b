"""Items earn their price. When the budget runs short, the invited come first and the unchecked last."""

from hypothesis import given
from hypothesis import strategies as st

from hydra_node.protocol.campaigns.scores import Standing
from hydra_validator.scoring.pay import Claim, divide
from hydra_validator.scoring.rule import ORDINARY


def claim(standing: Standing, checked: int, unchecked: int = 0) -> Claim:
    return Claim(standing, (checked + unchecked) * ORDINARY, unchecked * ORDINARY)


ITEMS = st.integers(0, 2000)
CLAIMS = st.lists(st.builds(claim, st.sampled_from(Standing), ITEMS, ITEMS), max_size=8)


def test_what_is_not_bought_is_not_paid_for() -> None:
    assert divide(1000, 10, [claim(Standing.STRANGER, 12), claim(Standing.STRANGER, 0, 30)]) == [120, 300]


def test_a_flood_of_unchecked_items_gets_half_of_what_the_invited_leave() -> None:
    claims = [claim(Standing.STRANGER, 0, 10**6), claim(Standing.STRANGER, 20), claim(Standing.INVITED, 0, 60)]
    assert divide(1000, 10, claims) == [200, 200, 600]


def test_a_sponsor_cannot_get_ahead_of_a_stranger_by_inviting_itself_later() -> None:
    assert divide(1000, 10, [claim(Standing.STRANGER, 100), claim(Standing.INVITED_LATE, 100)]) == [500, 500]


@given(st.integers(0, 10**6), st.integers(1, 1000), CLAIMS)
def test_nobody_exceeds_its_price_or_takes_from_the_invited(budget: int, price: int, claims: list[Claim]) -> None:
    paid = list(zip(claims, divide(budget, price, claims), strict=True))
    assert sum(amount for _, amount in paid) <= budget
    assert all(0 <= amount <= price * each.score // ORDINARY for each, amount in paid)
    invited = [each for each in claims if each.standing is Standing.INVITED]
    assert [amount for each, amount in paid if each in invited] == divide(budget, price, invited)


def test_the_bonuses_of_a_late_invitation_take_nothing_from_strangers() -> None:
    tenfold = Claim.of(Standing.INVITED_LATE, [2 * ORDINARY] * 20, extra=8 * ORDINARY * 20, unchecked=())
    claims = [claim(Standing.STRANGER, 70), tenfold]
    assert divide(1000, 10, claims) == [700, 300]
    assert divide(5000, 10, claims) == [700, 2000]
