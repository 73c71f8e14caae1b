"""`job create` chooses the batch, the passes, the seats and the codec from the model and the links."""

import itertools
from typing import Any, NamedTuple

import pytest

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import EngineSpec, InvalidSpecError
from hydra_node.jobs.planning.crowd import MIN_WORTH, Crowd, LinkKind, worth
from hydra_node.models.hyperparameters import FROM_SCRATCH, apply_overrides, finetuning_defaults, schedule
from hydra_node.models.options import InvalidRequestError, TrainingOptions
from hydra_node.models.recipe import Task
from hydra_node.protocol.jobs.estimate import estimate, relay_seconds
from tests.support.training.digits import digits_spec

SPEC = digits_spec("data", seed=1, steps=10_007, global_batch=32, parameters=15_000, seats=2)


class Model(NamedTuple):
    task: Task
    width: int
    parameters: int
    samples_per_s: float


TINY = Model(Task.TRANSCRIPTION, 384, 1_081_344, 1.3)
SMALL = Model(Task.TRANSCRIPTION, 768, 6_488_064, 0.14)
SMOLLM = Model(Task.CAUSAL_LM, 576, 2_442_240, 0.2)
MINILM = Model(Task.TEXT_CLASSIFICATION, 384, 361_421, 36)


def plans(
    model: Model, rows: int, links: LinkKind = "home", size: int = 16, overrides: Any = None, **choices: Any
) -> tuple[EngineSpec, EngineSpec]:
    """Return one machine's job, and the crowd's."""
    options = TrainingOptions(lora=8, **choices)
    defaults = finetuning_defaults(model.task, options, model.width)
    fields = schedule(options, defaults, rows, 0, model.parameters)
    alone = EngineSpec.make(dataset="none", parameters=model.parameters, **fields)
    return alone, Crowd(links, model.samples_per_s, size).plan(alone, defaults, options, overrides or {})


def samples(spec: EngineSpec) -> int:
    return spec.steps * spec.global_batch


@pytest.mark.parametrize(("links", "codec"), [("lan", "fp32"), ("home", "int8")])
def test_a_short_job_trains_as_it_would_on_one_machine(links: LinkKind, codec: str) -> None:
    alone, planned = plans(MINILM._replace(samples_per_s=4000), 10_000, links)
    assert planned == alone.replace(codec=codec, seats=4)


def test_a_sponsor_who_sets_the_seats_gets_a_crowds_batch_also_for_a_short_job() -> None:
    fast = TINY._replace(samples_per_s=10)
    alone, planned = plans(fast, 1000)
    assert planned.global_batch == alone.global_batch < plans(fast, 1000, overrides={"seats": 16})[1].global_batch


@pytest.mark.parametrize("links", ["lan", "home"])
@pytest.mark.parametrize("model", [TINY, SMALL, SMOLLM, MINILM])
def test_more_data_or_a_slower_model_never_gets_fewer_seats(model: Model, links: LinkKind) -> None:
    def seats(rows: int, slowdown: int) -> int:
        return plans(model._replace(samples_per_s=model.samples_per_s / slowdown), rows, links)[1].seats

    table = [[seats(rows, slowdown) for rows in (100, 480, 1000, 4616, 20_000, 10**5)] for slowdown in (1, 3, 10)]
    assert all(list(line) == sorted(line) for line in (*table, *zip(*table, strict=True))), table


@pytest.mark.parametrize(("model", "rows"), [(TINY, 480), (TINY, 4616), (SMALL, 4616), (SMALL, 60_000), (SMOLLM, 3483)])
def test_a_job_of_hours_has_room_for_sixteen_homes(model: Model, rows: int) -> None:
    _, planned = plans(model, rows)
    assert planned.seats == 16 and planned.global_batch >= 2 * planned.seats


def test_a_larger_batch_comes_with_the_passes_that_make_up_for_it() -> None:
    alone, planned = plans(TINY, 860)
    assert planned.global_batch > alone.global_batch and planned.optimizer.lr > alone.optimizer.lr
    assert samples(planned) * worth(alone, planned) == pytest.approx(samples(alone), rel=0.02)
    crowd = Crowd("home", TINY.samples_per_s)
    assert planned.steps * crowd.step_seconds(planned, 16) < alone.steps * crowd.step_seconds(alone, 16) / 2


def test_two_trainers_do_not_work_much_longer_for_a_crowd_that_never_comes() -> None:
    for model, rows in itertools.product((TINY, SMALL, SMOLLM, MINILM), (100, 860, 10**4, 10**6)):
        alone, planned = plans(model, rows)
        assert samples(alone) <= samples(planned) <= samples(alone) / MIN_WORTH + planned.global_batch


def test_one_machine_keeps_its_own_job() -> None:
    alone, planned = plans(SMALL, 4616, "lan", size=1, min_trainers=1)
    assert planned == alone.replace(seats=1)


@pytest.mark.parametrize("rows", [4616, 36_000])
def test_one_machine_does_not_pay_for_a_large_batch_of_speech(rows: int) -> None:
    alone, planned = plans(SMALL, rows)
    assert alone.global_batch == 32 < planned.global_batch
    assert samples(planned) > samples(alone)


def test_the_sponsors_choices_stay() -> None:
    assert plans(TINY, 860, batch=20)[1].global_batch == 20
    assert plans(TINY, 860, steps=700)[1].steps == 700
    assert plans(TINY, 860, lr=0.0123)[1].optimizer.lr == 0.0123
    assert samples(plans(TINY, 860, epochs=2)[1]) == pytest.approx(2 * 860, rel=0.03)
    _, planned = plans(TINY, 860, overrides={"seats": 7, "codec": "fp32", "optimizer": {"name": "adamw", "lr": 0.001}})
    assert (planned.seats, planned.codec, planned.optimizer.name, planned.optimizer.lr) == (7, "fp32", "adamw", 0.001)


def test_the_seats_hold_the_trainers_that_must_start() -> None:
    assert plans(MINILM, 900, min_trainers=40)[1].seats == 40
    with pytest.raises(InvalidSpecError, match="needs 2 trainers"):
        plans(MINILM, 900, overrides={"seats": 1})


def test_a_large_swarm_takes_longer_because_it_shares_a_relay() -> None:
    few, many = (SPEC.replace(min_trainers=n, seats=n, global_batch=16 * n, parameters=1_000_000) for n in (4, 64))
    terms = TrainingTerms(1, 10**9, SPEC.steps, 1, seats=64)
    relaying = SPEC.steps * relay_seconds(many, 64)
    assert estimate(many, terms, 20, 0, 1).slow_link_seconds > relaying
    assert relaying > 2 * estimate(few, terms, 20, 0, 1).slow_link_seconds


@pytest.mark.parametrize(("rows", "batch"), [(960, 64), (9600, 128), (960_000, 512)])
def test_one_machines_batch_grows_with_the_data(rows: int, batch: int) -> None:
    fields = schedule(TrainingOptions(), FROM_SCRATCH, rows, validation=0, parameters=1000)
    assert fields["global_batch"] == batch
    assert fields["steps"] * batch == FROM_SCRATCH.epochs * rows


@pytest.mark.parametrize(("rows", "batch"), [(1000, 256), (5000, 1000), (10**6, 4096)])
def test_a_job_for_browsers_has_the_largest_steps_that_its_data_allows(rows: int, batch: int) -> None:
    fields = schedule(TrainingOptions(browsers=True), FROM_SCRATCH, rows, validation=0, parameters=1000)
    assert fields["global_batch"] == batch and fields["steps"] >= 50


def test_overrides_keep_the_planned_settings_that_they_do_not_name() -> None:
    planned = apply_overrides(SPEC, {"optimizer": {"name": "adamw", "lr": 0.0123}})
    spec = apply_overrides(planned, {"optimizer": {"name": "sgd"}, "codec": "int8"})
    assert (spec.optimizer.name, spec.optimizer.lr, spec.codec) == ("sgd", 0.0123, "int8")


@pytest.mark.parametrize("overrides", [{"program": "bafy"}, {"seed": 2}])
def test_overrides_cannot_contradict_the_plan(overrides: dict[str, object]) -> None:
    with pytest.raises(InvalidRequestError, match="cannot be set directly"):
        apply_overrides(SPEC, overrides)
