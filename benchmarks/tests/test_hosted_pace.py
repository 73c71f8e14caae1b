"""A host's one validator holds up no crowd, and yet no step is safe to falsify, in the simulation of a whole job."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from benchmarks.audit_cost import Case, default_terms
from benchmarks.support.virtual_committee import Cheating, Simulation
from hydra_node.protocol.jobs import certification_timing
from hydra_validator.audit.timing import AuditTiming

CROWD = [1.0] * 16
STEPS = 200


def timing_of(
    speeds: Sequence[float],
    clock: certification_timing.CommitteeTiming = certification_timing.HOSTED_TIMING,
    steps: int = STEPS,
) -> AuditTiming:
    timing, _ = default_terms(Case(list(speeds), 1, steps=steps))
    return replace(timing, clock=clock)


def test_sixteen_trainers_do_not_wait_for_one_validator() -> None:
    timing = timing_of(CROWD)
    job = Simulation(timing, CROWD, 1, seed=0).run()
    assert job.waited < 0.02 * job.trained_at and job.certified_at < 1.01 * job.trained_at
    assert len(job.replayed_steps) >= 0.9 * STEPS / 16, "the validator never rests"
    replay_seconds = timing.spec.global_batch / timing.samples_per_s
    assert job.now - job.trained_at < 2.1 * replay_seconds


@pytest.mark.parametrize(
    "clock", [certification_timing.PUBLIC_TIMING, certification_timing.DEVNET_TIMING], ids=["public", "devnet"]
)
def test_on_other_chains_they_still_wait(clock: certification_timing.CommitteeTiming) -> None:
    job = Simulation(timing_of(CROWD, clock), CROWD, 1, seed=0).run()
    assert job.waited > 0.05 * job.trained_at


def test_two_slow_trainers_are_audited_more_than_on_a_public_chain() -> None:
    speeds = [0.4, 0.4]
    hosted = Simulation(timing_of(speeds), speeds, 1, seed=0).run()
    public = Simulation(timing_of(speeds, certification_timing.PUBLIC_TIMING), speeds, 1, seed=0).run()
    assert len(hosted.replayed_steps) == STEPS and hosted.replayed_samples > public.replayed_samples


def test_every_step_and_every_trainer_is_drawn_in_proportion() -> None:
    speeds = [0.05, 0.95, 1.0, 2.0]
    runs, steps = 200, 24
    timing = timing_of(speeds, steps=steps)
    draws = Counter[int]()
    replayed = Counter[str]()
    for seed in range(runs):
        job = Simulation(timing, speeds, 1, seed).run()
        draws.update(job.replayed_steps)
        for step in job.replayed_steps:
            replayed.update(job.steps[step].samples)
    assert min(draws[step] for step in range(steps)) > 0.5 * runs / sum(speeds)
    for peer, samples in job.steps[0].samples.items():
        assert replayed[peer] / (runs * steps * samples) == pytest.approx(1 / sum(speeds), rel=0.25)


def test_a_persistent_cheat_is_stopped() -> None:
    job = Simulation(timing_of(CROWD), CROWD, 1, seed=0, cheating=Cheating.SKIPS).run()
    assert job.found is not None and job.head.step <= 48


def test_at_a_rate_of_one_every_step_is_replayed_before_it_is_certified() -> None:
    timing = timing_of(CROWD, steps=20)
    timing = replace(timing, spec=timing.spec.replace(audit_rate=1.0))
    job = Simulation(timing, CROWD, 1, seed=0).run()
    assert len(job.replayed_steps) == 20
    assert job.certified_at >= 20 * timing.spec.global_batch / timing.samples_per_s
    assert Simulation(timing, CROWD, 1, seed=0, cheating=Cheating.SKIPS).run().head.step == 0
