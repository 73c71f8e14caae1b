"""The default stake and fee of a training job."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.protocol.jobs import certification_timing, deterrence
from hydra_node.protocol.jobs.pricing import JobPrice, MarketLimits, ample_reward, price
from tests.support.training.digits import digits_spec

HYDRA = 10**18
REWARD = 100_000 * HYDRA
MARKET = MarketLimits(1, validators=12, unit=HYDRA, least_fee=40 * HYDRA, usual_stake=100 * HYDRA, highest_stake=REWARD)


def price_of(steps: int, trainers: int, market: MarketLimits = MARKET, **choices: int) -> JobPrice:
    """Price a job whose steps take a minute."""
    spec = digits_spec(steps=steps, min_trainers=trainers, global_batch=60 * trainers, audit_rate=0.05)
    found = price(spec, 1.0, market, REWARD, **choices)
    deterrence.check_stake(spec, found.terms, HYDRA_TOKEN)
    return found


@given(steps=st.integers(1, 10**5), trainers=st.integers(1, 64), validators=st.integers(1, 18))
def test_the_fee_covers_the_audits_or_is_the_highest_allowed(steps: int, trainers: int, validators: int) -> None:
    found = price_of(steps, trainers, replace(MARKET, validators=validators))
    assert 0.99 * REWARD < found.pay + found.fee <= REWARD
    assert found.covers_audits or found.fee == REWARD // 5


def test_the_stake_rises_to_four_hours_of_pay_before_the_fee_does() -> None:
    found = price_of(300, 32)
    assert found.terms.stake == pytest.approx(4 * 3600 * found.terms.rate_per_sample, rel=0.01)
    assert found.covers_audits and found.overhead == pytest.approx(0.15, abs=0.005)
    assert price_of(300, 32, stake=found.terms.stake // 2).fee > found.fee


def test_a_short_job_asks_for_no_more_stake_than_it_pays_and_is_expensive_to_check() -> None:
    found = price_of(30, 8)
    assert found.terms.stake <= found.pay / 8 and not found.covers_audits


def test_the_reward_that_an_error_suggests_suffices() -> None:
    spec = digits_spec(steps=10, global_batch=1000, audit_rate=1.0)
    reward = ample_reward(10_000 * HYDRA, MARKET)
    found = price(spec, 1.0, MARKET, reward, rate=HYDRA)
    assert found.pay + found.fee == reward


def test_a_fast_job_gets_a_stake_that_needs_few_certificates() -> None:
    spec = digits_spec(steps=200, audit_rate=0.05)
    found = price(spec, 1e5, replace(MARKET, chain_id=1337, validators=1), 2000 * HYDRA)
    assert spec.steps / certification_timing.segment_steps(spec, found.terms) < 12


def test_the_fee_leaves_room_for_a_chosen_rate() -> None:
    found = price_of(30, 8, rate=REWARD * 9 // 10 // (30 * 8 * 60))
    assert found.fee == REWARD // 10
