"""`job create` chooses the mode, the local steps and the codec from the model and the links."""

import time
from unittest import mock

import numpy as np
import pytest

from hydra_node.jobs.planning.estimate import estimate
from hydra_node.jobs.planning.links import MIN_OUTER_STEPS, Links, exchange_seconds
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import InvalidSpecError, TrainingSpec, make, parse
from hydra_node.training.data.samples import for_spec
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.muon import Muon
from hydra_node.training.engine.profiler import is_overhead_bound, measure
from hydra_node.training.tasks.registry import load_task

SPEC = digits_spec("data", seed=1, steps=10_007, global_batch=32)


def chosen(links: Links, samples_per_s: float, spec: TrainingSpec = SPEC) -> TrainingSpec:
    return parse(links.candidates(spec, samples_per_s)[0].canonical_bytes())


def test_a_lan_trains_synchronously_without_quantization() -> None:
    assert chosen(Links("lan"), 100) == SPEC


@pytest.mark.parametrize("speed", [5, 50, 400])
def test_home_links_compute_most_of_the_time_and_send_100_times_less(speed: int) -> None:
    spec = chosen(Links("home"), speed)
    computing = spec.global_batch / spec.min_trainers / speed
    assert spec.codec == "int4" and computing / (computing + exchange_seconds(spec)) > 0.9
    assert 100 * estimate(spec, speed, 0, 1).upload_bytes < estimate(SPEC, speed, 0, 1).upload_bytes
    assert 1 <= spec.steps * spec.global_batch / (SPEC.steps * SPEC.global_batch) < 1.05


def test_throughput_includes_the_inner_optimizer() -> None:
    """Validators size their windows by it, and Muon can take far longer than a small batch's gradient."""
    muon = {"optimizer": {"name": "muon", "lr": 0.01, "eps": 1e-5}, "local": {"steps": 8}}
    spec = make(**SPEC.model_dump(exclude={"tolerance"}) | muon)
    model, data = FlatModel(load_task(spec)), for_spec(spec, np.ones((8, 8, 8)), np.arange(8))
    with mock.patch.object(Muon, "update", side_effect=lambda *_: time.sleep(0.05)):
        assert measure(model, spec, data).samples_per_s < 20


@pytest.mark.parametrize(("batch", "bound"), [(8, True), (4096, False)])
def test_batch_sizing_is_pointless_if_the_batch_hardly_affects_the_time(batch: int, bound: bool) -> None:
    fields = {"optimizer": {"name": "adamw", "lr": 0.01, "eps": 1e-5}, "local": {"steps": 2}, "global_batch": 2 * batch}
    spec = make(**SPEC.model_dump(exclude={"tolerance"}) | fields)
    data = for_spec(spec, np.ones((1024, 8, 8)), np.arange(1024) % 10)
    assert is_overhead_bound(FlatModel(load_task(spec)), data) == bound


def test_a_slow_enough_model_needs_no_local_steps() -> None:
    assert chosen(Links("home"), 0.5) == SPEC


@pytest.mark.parametrize("steps", [40, 59, 300, 1001])
def test_a_short_job_keeps_enough_outer_steps(steps: int) -> None:
    spec = chosen(Links("home"), 1e6, SPEC.model_copy(update={"steps": steps}))
    assert spec.local and spec.steps >= MIN_OUTER_STEPS


def test_a_very_short_job_is_synchronous_with_8_bits() -> None:
    spec = chosen(Links("home"), 100, SPEC.model_copy(update={"steps": 39}))
    assert (spec.local, spec.codec, spec.steps) == (None, "int8", 39)


def test_fewer_local_steps_are_tried_only_if_the_sponsor_left_the_choice() -> None:
    assert [spec.inner_steps for spec in Links("home").candidates(SPEC, 1e6)] == [477, 245, 124]
    assert [spec.inner_steps for spec in Links("home", 64).candidates(SPEC, 1e6)] == [64]


def test_more_local_steps_than_the_job_has_are_refused() -> None:
    with pytest.raises(InvalidSpecError, match="--local-steps"):
        Links("home", 20_000).candidates(SPEC, 100)
