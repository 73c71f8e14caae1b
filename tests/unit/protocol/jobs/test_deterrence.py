"""The conditions that validators check before they accept a job."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs import deterrence
from tests.support.training.digits import digits_spec

HYDRA = 10**18
RATE = HYDRA // 100  # one HYDRA for a step of 100 samples


@pytest.mark.parametrize("audit_rate", [0.0, 0.05, 1.0])
@pytest.mark.parametrize(("steps", "stake"), [(1, 4), (1000, 8)])
def test_the_smallest_sufficient_stake_is_accepted_and_named(steps: int, stake: int, audit_rate: float) -> None:
    spec = digits_spec(global_batch=300, steps=steps, audit_rate=audit_rate)
    deterrence.check_stake(spec, TrainingTerms(RATE, stake * HYDRA, steps, 1, seats=64), HYDRA_TOKEN)
    with pytest.raises(HydraError, match=f"(?s)can spoil.*at least {stake} HYDRA"):
        deterrence.check_stake(spec, TrainingTerms(RATE, stake * HYDRA - 1, steps, 1, seats=64), HYDRA_TOKEN)


@given(batches=st.lists(st.integers(1, 300), min_size=1, max_size=200), stake=st.integers(800, 100_000))
def test_no_sequence_of_false_contributions_pays_against_one_member(batches: list[int], stake: int) -> None:
    """Once a contribution is drawn, the cheat gets all the exposure that is allowed, and then accuses itself."""
    penalty = float(deterrence.penalty(stake))
    undetected, gain = 1.0, 0.0
    for samples in batches:
        drawn = deterrence.replay_probability(TrainingTerms(1, stake, 1000, 1, seats=64), samples)
        gain += undetected * ((1 - drawn) * samples + drawn * (deterrence.EXPOSURE_SHARE - 1) * penalty)
        undetected *= 1 - drawn
        assert gain < 0


def test_the_guarantee_has_the_figures_of_the_job() -> None:
    def sentence(audit_rate: float) -> str:
        return deterrence.describe_guarantee(
            digits_spec(global_batch=100, audit_rate=audit_rate), 100 * HYDRA, HYDRA_TOKEN
        )

    assert "replays 20%" in sentence(0.2)
    assert "test tokens deters nobody" in sentence(0.2)
    assert "loses 75 HYDRA" in sentence(0.2)
    assert "no false update passes" in sentence(1)
    assert "nothing is guaranteed" in sentence(0)
