"""The default terms of a small campaign under the testnet profile."""

from unittest.mock import MagicMock

import pytest

from hydra_node.campaigns.create import needs_invitations, quote_campaign, seconds_until_pay
from hydra_node.campaigns.request import CampaignRequest
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.contracts.ceilings import Ceilings
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.datasets.columns import Column
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.capacity import Capacity, plan_capacity
from hydra_node.protocol.campaigns.policy import FEE_ITEMS, TABLE_FEE_ITEMS
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.terms import default_bond
from tests.support.chain.profiles import limits_of
from tests.support.items import array_view, text_view

HYDRA = HYDRA_TOKEN.unit
BASE_SEPOLIA, BLOCK_SECONDS = 84532, 2
KINDS = {  # an item's shape, and the sizes of the default models
    "text": ((2000,), {"encoder": 91_400_000, "language": 354_200_000}),
    "image": ((128, 128, 3), {"encoder": 88_300_000}),
    "tabular": ((600,), {}),
}


@pytest.fixture
def chain() -> MagicMock:
    limits = limits_of("testnet")
    client = MagicMock(currency=HYDRA_TOKEN, ceilings=Ceilings.of(limits))
    client.deployment.chain_id = BASE_SEPOLIA
    client.rpc.number_and_timestamp = lambda number=1000: (number, BLOCK_SECONDS * number)
    answers = {
        "escrow.limits": limits,
        "escrow.opening_fee": HYDRA,
        "token.balance_of": 10_000 * HYDRA,
        "training.min_trainer_stake": HYDRA,
        "submissions.max_bond": HYDRA,
        "submissions.min_submission_fee": 1,
        "stakes.total_weight_at": 10_000 * HYDRA,
        "committees.collateral_percent": 100,
        "committees.tickets": 18,
        "committees.quorum": 12,
    }
    client.configure_mock(**{f"{view}.return_value": value for view, value in answers.items()})
    return client


@pytest.mark.parametrize(("reference", "wanted"), [(30, 100), (400, 400)])
@pytest.mark.parametrize("modality", KINDS)
def test_a_small_campaign_pays_within_an_hour(chain: MagicMock, modality: str, reference: int, wanted: int) -> None:
    shape, models = KINDS[modality]
    view = text_view(shape[0], classes=10) if modality == "text" else array_view(shape, classes=10)
    request = CampaignRequest(reference="examples.csv", reward=1000)
    capacity = plan_capacity(Capacity(view, reference, 0, 0, models), wanted, None, chain.ceilings)
    offer, terms = quote_campaign(chain, request, capacity, wanted, is_invited_only=False)
    price = terms.price
    assert seconds_until_pay(chain, offer) < 3600
    assert terms.max_submissions == 2 * wanted, "invited people may send their items one by one"
    fee_items = TABLE_FEE_ITEMS if modality == "tabular" else FEE_ITEMS
    assert (price, terms.stranger_fee) == (950 * HYDRA // wanted, fee_items * price)
    assert terms.max_items >= wanted and terms.max_total_items >= 2 * wanted
    full = Capacity(view, reference, terms.max_submissions, terms.max_items, models, terms.max_total_items)
    assert offer.window > 2 * full.compute_seconds


@pytest.mark.parametrize(
    ("kind", "choice", "is_closed"), [("category", None, False), ("number", None, True), ("number", False, False)]
)
def test_what_validators_cannot_check_is_for_invited_people_by_default(kind, choice, is_closed) -> None:
    view = RowView((Column("area", "number"), Column("price", kind, "label", names=("1", "2"))))
    request = CampaignRequest(reference="examples.csv", reward=1000, invited_only=choice)
    assert needs_invitations(request, Capacity(view, 100, 64, 0), 0, ()) == is_closed


def test_only_a_hosted_network_has_a_default_reward(chain: MagicMock) -> None:
    request = CampaignRequest(reference="examples.csv")
    capacity = plan_capacity(Capacity(array_view((600,), classes=2), 100, 0, 0), 400, None, chain.ceilings)
    assert quote_campaign(chain, request, capacity, 400, is_invited_only=True)[0].reward == 100 * HYDRA
    chain.rpc.host_key = None
    with pytest.raises(HydraError, match="--reward is missing"):
        quote_campaign(chain, request, capacity, 400, is_invited_only=True)


def test_only_a_hosted_campaign_for_invited_people_has_no_bond(chain: MagicMock) -> None:
    assert default_bond(chain, invited_only=True) > 0
    chain.deployment.chain_id = HOSTED_CHAIN
    assert default_bond(chain, invited_only=True) == 0 < default_bond(chain, invited_only=False)
