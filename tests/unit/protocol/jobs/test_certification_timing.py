"""Uncertified work is bounded, whatever terms a sponsor chooses."""

from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.protocol.jobs import certification_timing, deterrence
from hydra_node.protocol.jobs.certified_head import CertifiedHead
from tests.support.training.digits import digits_spec


@given(steps=st.integers(10, 10**8), rate=st.integers(0, 10**20), extra_stake=st.integers(4, 2**96))
def test_the_lead_is_at_most_a_fifth_of_the_job_and_worth_at_most_a_penalty(
    steps: int, rate: int, extra_stake: int
) -> None:
    spec = digits_spec(steps=steps)
    stake = deterrence.lowest_stake(spec, rate) + extra_stake
    lead = CertifiedHead().step_limit(
        certification_timing.segment_steps(spec, TrainingTerms(rate, stake, steps, 1, seats=64))
    )
    assert 2 <= lead <= steps / 5 and lead * spec.global_batch * rate <= deterrence.penalty(stake)


def test_a_trainer_waits_after_twenty_uncertified_minutes_but_may_always_be_two_steps_ahead() -> None:
    every_minute = {step: 60.0 * step for step in range(21)}
    assert certification_timing.is_lead_too_long(
        every_minute, head_step=0
    ) and not certification_timing.is_lead_too_long(every_minute, head_step=1)
    assert not certification_timing.is_lead_too_long({0: 0.0, 1: 86_400.0}, head_step=1)
