"""`job create` chooses the batch, the seats and the codec from the model and the links."""

import itertools
from functools import partial

import pytest

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import InvalidSpecError, TrainingSpec, parse
from hydra_node.models import phones
from hydra_node.models.hyperparameters import FROM_SCRATCH, apply_overrides, finetuning_defaults, schedule
from hydra_node.models.options import InvalidRequestError, TrainingOptions
from hydra_node.models.recipe import Task
from hydra_node.protocol.jobs.estimate import estimate
from hydra_node.roles.sponsor.jobs.links import Links
from tests.support.training.digits import digits_spec

SPEC = digits_spec("data", seed=1, steps=10_007, global_batch=32, parameters=15_000, seats=2)


def chosen(links: Links, samples_per_s: float, spec: TrainingSpec = SPEC) -> TrainingSpec:
    return parse(links.adapt(spec, samples_per_s).canonical_bytes())


def test_a_lan_trains_without_quantization() -> None:
    assert chosen(Links("lan"), 100) == SPEC


@pytest.mark.parametrize("speed", [5, 400, 1e6])
def test_a_job_on_home_links_differs_from_a_lan_job_only_in_its_codec(speed: float) -> None:
    assert chosen(Links("home"), speed) == SPEC.replace(codec="int8")


def test_a_large_swarm_takes_longer_because_it_shares_a_relay() -> None:
    few, many = (SPEC.replace(min_trainers=n, seats=n, global_batch=16 * n, parameters=1_000_000) for n in (4, 64))
    terms = TrainingTerms(1, 10**9, SPEC.steps, 1, seats=64)
    assert estimate(many, terms, 20, 0, 1).slow_link_seconds > 3 * estimate(few, terms, 20, 0, 1).slow_link_seconds


def planned(task: Task, rows: int, samples_per_s: float, links: Links, **choices) -> TrainingSpec:
    """Plan LoRA for a model like SmolLM2-135M, or for a classifier like MiniLM."""
    options = TrainingOptions(lora=8, **choices)
    width, parameters = (576, 2_500_000) if task.generates else (384, 400_000)
    fields = schedule(options, finetuning_defaults(task, options, width), rows, 0, parameters)
    spec = TrainingSpec.make(**SPEC.to_dict() | fields | {"parameters": parameters})
    return chosen(links._replace(options=options), samples_per_s, spec)


@pytest.mark.parametrize(("rows", "batch", "seats"), [(960, 64, 4), (9600, 128, 8), (960_000, 512, 32)])
def test_the_batch_and_the_seats_grow_with_the_data(rows: int, batch: int, seats: int) -> None:
    fields = schedule(TrainingOptions(), FROM_SCRATCH, rows, validation=0, parameters=1000)
    assert (fields["global_batch"], fields["seats"]) == (batch, seats)
    assert fields["steps"] * batch == FROM_SCRATCH.epochs * rows


def test_demanding_more_trainers_than_the_data_can_use_does_not_change_the_training() -> None:
    crowd = planned(Task.TEXT_CLASSIFICATION, 900, 40, Links("home"), min_trainers=16)
    assert crowd.replace(min_trainers=2, seats=4) == planned(Task.TEXT_CLASSIFICATION, 900, 40, Links("home"))


def test_a_job_has_no_seats_that_would_only_wait_for_the_links() -> None:
    fast, slow = (planned(Task.TEXT_CLASSIFICATION, 10_000, speed, Links("home")) for speed in (4000, 4))
    assert (fast.seats, slow.seats) == (4, 16)


def test_the_sponsor_may_set_the_seats_but_not_below_the_trainers_to_start() -> None:
    assert Links("home").choose(SPEC, 1e6, {"seats": 7}).seats == 7
    with pytest.raises(InvalidSpecError, match="needs 2 trainers"):
        Links("home").choose(SPEC, 100, {"seats": 1})


@pytest.mark.parametrize("links", [Links("lan"), Links("home")])
@pytest.mark.parametrize(("task", "speed"), [(Task.TEXT_CLASSIFICATION, 36), (Task.CAUSAL_LM, 0.7)])
def test_no_step_exceeds_two_minutes_whoever_comes(links: Links, task: Task, speed: float) -> None:
    for rows, min_trainers in itertools.product((300, 10**4, 10**5, 10**6), (1, 2, 6, 16, 50, 64)):
        spec = planned(task, rows, speed, links, min_trainers=min_trainers)
        assert all(links.step_seconds(spec, speed, count) <= 120 for count in range(min_trainers, spec.seats + 1))
        assert spec.steps * spec.global_batch >= rows


def test_shorter_steps_keep_what_the_sponsor_chose() -> None:
    slow = partial(planned, Task.CAUSAL_LM, 10**5, 0.001, Links("home"))
    assert (slow().global_batch, slow().seats) == (2, 2), "one sample each"
    assert slow(batch=100).global_batch == 100
    assert (slow(steps=7).steps, slow(steps=7).global_batch) == (7, 16)
    assert slow(lr=0.0123).optimizer.lr == 0.0123


@pytest.mark.parametrize(("rows", "batch"), [(1000, 256), (5000, 1000), (10**6, 4096)])
def test_a_job_for_browsers_has_the_largest_steps_that_its_data_allows(rows: int, batch: int) -> None:
    fields = schedule(TrainingOptions(browsers=True), FROM_SCRATCH, rows, validation=0, parameters=1000)
    assert fields["global_batch"] == batch and fields["steps"] >= 50


@pytest.mark.parametrize(("parameters", "verdict"), [(200_000, "up to 4.8 times"), (20_000_000, "cannot help")])
def test_a_sponsor_is_told_whether_phones_can_help(parameters: int, verdict: str) -> None:
    spec = SPEC.replace(parameters=parameters, global_batch=1000, min_trainers=2)
    assert verdict in phones.describe(spec, micro_batch=16, samples_per_s=50)
    assert "cannot help" in phones.describe(spec, micro_batch=16, samples_per_s=50, sample_bytes=600_000)


def test_the_advice_for_phones_names_only_options_that_apply() -> None:
    spec = SPEC.replace(parameters=20_000_000, min_trainers=1)
    assert phones.describe(spec, micro_batch=16, samples_per_s=50).endswith("cannot help: raise --batch")


def test_overrides_keep_the_planned_settings_that_they_do_not_name() -> None:
    planned = apply_overrides(SPEC, {"optimizer": {"name": "adamw", "lr": 0.0123}})
    spec = apply_overrides(planned, {"optimizer": {"name": "sgd"}, "codec": "int8"})
    assert (spec.optimizer.name, spec.optimizer.lr, spec.codec) == ("sgd", 0.0123, "int8")


@pytest.mark.parametrize("overrides", [{"program": "bafy"}, {"seed": 2}])
def test_overrides_cannot_contradict_the_plan(overrides: dict[str, object]) -> None:
    with pytest.raises(InvalidRequestError, match="cannot be set directly"):
        apply_overrides(SPEC, overrides)
