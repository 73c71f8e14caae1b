"""The conditions that validators check before they accept a job."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.protocol.jobs import deterrence
from hydra_node.protocol.jobs.deterrence import InsufficientDeterrenceError
from tests.support.training.digits import digits_spec

HYDRA = 10**18
RATE = HYDRA // 100  # one HYDRA for a step of 100 samples


@pytest.mark.parametrize(
    ("fields", "stake", "complaint"),
    [
        ({"segment_steps": 30, "audit_rate": 1.0}, 80, "can spoil"),
        ({"segment_steps": 30, "audit_rate": 0.0}, 80, "can spoil"),
        ({"segment_steps": 30, "audit_rate": 1.0, "steps": 45}, 60, "can spoil"),
        ({"segment_steps": 1, "audit_rate": 0.3, "global_batch": 900}, 40, "cheating is profitable"),
    ],
)
def test_the_smallest_sufficient_stake_is_accepted_and_named(fields: dict, stake: int, complaint: str) -> None:
    spec = digits_spec(**{"global_batch": 100, **fields})
    assert deterrence.lowest_stake(spec, RATE) == stake * HYDRA
    deterrence.check(spec, RATE, stake * HYDRA, HYDRA_TOKEN)
    with pytest.raises(InsufficientDeterrenceError, match=f"(?s){complaint}.*at least {stake} HYDRA"):
        deterrence.check(spec, RATE, stake * HYDRA - 1, HYDRA_TOKEN)


@given(rate=st.integers(1, 10**20), steps_covered=st.integers(3, 1000), rest=st.integers(0, 100))
def test_the_defaults_pass_the_check(rate: int, steps_covered: int, rest: int) -> None:
    step_pay = 100 * rate
    stake = steps_covered * step_pay + rest
    spec = digits_spec(
        steps=10_000,
        global_batch=100,
        audit_rate=deterrence.lowest_audit_rate(step_pay, stake),
        segment_steps=deterrence.longest_segment(step_pay, stake),
    )
    deterrence.check(spec, rate, stake, HYDRA_TOKEN)


def test_the_guarantee_has_the_figures_of_the_job() -> None:
    def sentence(audit_rate: float) -> str:
        return deterrence.describe_guarantee(
            digits_spec(global_batch=100, audit_rate=audit_rate), 100 * HYDRA, HYDRA_TOKEN
        )

    assert "replays 20%" in sentence(0.2)
    assert "about 4.0 false steps" in sentence(0.2)
    assert "loses 75 HYDRA" in sentence(0.2)
    assert "no false update passes" in sentence(1)
    assert "nothing is guaranteed" in sentence(0)
