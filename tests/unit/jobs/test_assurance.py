"""A plan and a model card claim no more than was checked."""

import pytest

from hydra_node.allreduce.tensor.vectors import MIN_COMPARED
from hydra_node.jobs.assurance import CARD_WORDING, PLAN_WORDING, Assurance
from hydra_node.jobs.planning.plan_report import describe_trust
from hydra_node.jobs.trained_model import was_fully_replayed
from hydra_node.protocol.settlements import SettlementDocument
from tests.support.training.digits import digits_spec


@pytest.mark.parametrize(
    ("audit_rate", "trainers", "expected"),
    [
        (1, [], Assurance.REPLAYED),
        (1, ["0xAda"], Assurance.REPLAYED),
        (0.99, ["0xAda"], Assurance.NAMED_TRAINERS),
        (0.99, [], Assurance.NONE),
    ],
)
def test_a_plan_says_what_protects_the_model(audit_rate: float, trainers: list[str], expected: Assurance) -> None:
    label = "poison" if expected is Assurance.NONE else "trust"  # which is printed as a warning
    assert describe_trust(digits_spec(audit_rate=audit_rate), trainers)[label] == PLAN_WORDING[expected]


@pytest.mark.parametrize("wording", [PLAN_WORDING, CARD_WORDING])
def test_only_a_replayed_model_is_called_verified(wording: dict[Assurance, str]) -> None:
    assert [each for each in Assurance if "verified" in wording[each].lower()] == [Assurance.REPLAYED]


def test_a_certified_false_step_refutes_a_full_replay() -> None:
    spec = digits_spec(audit_rate=1)
    assert was_fully_replayed(spec, SettlementDocument([], steps=9))
    assert not was_fully_replayed(spec, SettlementDocument([], steps=9, false_steps=(3,)))
    assert not was_fully_replayed(spec, SettlementDocument([], steps=0))
    assert not was_fully_replayed(spec.replace(audit_rate=0.99), SettlementDocument([], steps=9))


def test_a_plan_says_when_nothing_bounds_a_lie() -> None:
    def risk(trainers: int, audit_rate: float = 0.05, **fields: object) -> str:
        spec = digits_spec(min_trainers=trainers, audit_rate=audit_rate, global_batch=256, max_grad_norm=1, **fields)
        return describe_trust(spec, []).get("risk", "")

    assert "too few" in risk(MIN_COMPARED - 1)
    assert "clip" in risk(MIN_COMPARED, clip=0)
    assert not risk(MIN_COMPARED)
    assert not risk(1, audit_rate=1)
