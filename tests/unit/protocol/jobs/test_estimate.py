"""Estimates of disk use and time, and the defaults that follow from them."""

import pytest

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.spec import TrainingSpec
from hydra_node.p2p.exchange.blocks import FETCH_SECONDS
from hydra_node.protocol.jobs import estimate
from hydra_node.protocol.jobs.certification_timing import PARALLEL_SEGMENTS, PUBLIC_TIMING
from tests.support.training.digits import digits_spec
from tests.support.training.programs import digits_program

DISTILBERT = 66_955_010
TERMS = TrainingTerms(rate_per_sample=1, stake=10**30, steps=1000, min_trainers=2, seats=64)


def distilbert(steps: int, codec: str = "fp32") -> TrainingSpec:
    """Return a full fine-tune."""
    return digits_spec(parameters=DISTILBERT, steps=steps, codec=codec)


@pytest.mark.parametrize("codec", ["fp32", "int8", "int4"])
def test_a_full_fine_tune_of_distilbert_needs_at_most_4_gb_however_long_it_is(codec: str) -> None:
    inputs = 4 * DISTILBERT + 100 * 10**6
    short, long = (estimate.estimate(distilbert(steps, codec), TERMS, 10.0, inputs, 5) for steps in (100, 10**6))
    assert short.disk_bytes == long.disk_bytes <= 4 * 10**9


def test_a_validator_keeps_no_result_for_long() -> None:
    growth = estimate.validator_disk_bytes(distilbert(2000), 0) - estimate.validator_disk_bytes(distilbert(1000), 0)
    assert 0 < growth < 4 * DISTILBERT


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"optimizer": {"name": "sgd", "lr": 0.1}},
    ],
)
def test_checkpoint_bytes_match_a_real_state(fields: dict) -> None:
    program = digits_program(**fields)
    state = TrainState.start(program.spec, FlatModel.of(program))
    assert len(state.to_bytes()) == pytest.approx(estimate.checkpoint_bytes(program.spec), abs=1024)


def test_fast_declared_links_do_not_shorten_the_time_that_jurors_get() -> None:
    spec = digits_spec(parameters=DISTILBERT, min_link_speed=10**11)
    download = 10**9 + estimate.checkpoint_bytes(spec)
    assert estimate.shortest_window(spec, 1e9, 10**9, PUBLIC_TIMING) >= download / PUBLIC_TIMING.link_speed


def test_jurors_get_time_for_a_delayed_segment_of_every_step() -> None:
    spec = digits_spec(steps=6400)
    assert estimate.shortest_window(spec, 1e9, 0, PUBLIC_TIMING) >= 6400 / PARALLEL_SEGMENTS * FETCH_SECONDS


def test_a_job_takes_as_long_as_its_validators_need() -> None:
    spec = digits_spec(min_trainers=8, audit_rate=1.0)
    assert estimate.estimate(spec, TERMS, 10.0, 0, 1).lan_seconds >= spec.steps * spec.global_batch / 10.0
