"""DiLoCo's inner and outer steps."""

import numpy as np
import pytest
from sklearn.datasets import load_digits

from hydra_node.batching.telemetry import Telemetry
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import AdamWSpec, InvalidSpecError, LocalSteps, MuonSpec, SgdSpec, make
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import LazySamples, Samples, for_spec
from hydra_node.training.engine.compute import FlatModel, gradient
from hydra_node.training.engine.diloco import contribution
from hydra_node.training.engine.evaluate import accuracy
from hydra_node.training.engine.workload import TrainingWorkload
from hydra_node.training.optim import optimizers
from hydra_node.training.tasks.registry import load_task
from tests.support.training.in_process_swarm import one_step

SPEC = digits_spec("x", seed=6, steps=6, scale=1 / 16, audit_rate=0).model_copy(
    update={"model": MlpSpec(family="mlp", hidden=(32,)), "global_batch": 900, "local": LocalSteps(steps=20)}
)
DIGITS = load_digits()
SAMPLES = for_spec(SPEC, DIGITS.images[:900], DIGITS.target[:900])
TEST = for_spec(SPEC, DIGITS.images[900:], DIGITS.target[900:])


@pytest.mark.parametrize("optimizer", [SPEC.optimizer, MuonSpec(name="muon", lr=1e-2, schedule="linear")])
async def test_replicas_stay_identical_and_converge(optimizer: AdamWSpec | MuonSpec) -> None:
    spec = SPEC.model_copy(update={"optimizer": optimizer})
    with (
        TrainingWorkload(load_task(spec), SAMPLES, "a") as one,
        TrainingWorkload(load_task(spec), SAMPLES, "b") as other,
    ):
        telemetry: dict[str, Telemetry] = {}
        for step in range(spec.steps):
            assert len(await one_step(step, {"a": one, "b": other}, telemetry)) == 1
        # 120 inner steps per member, in 6 outer steps.
        assert accuracy(load_task(spec), one.training.parameters, TEST) > 0.85


def test_single_member_with_identity_outer_step_matches_the_inner_optimizer() -> None:
    local = LocalSteps(steps=5, lr=1.0, momentum=0.0)
    spec = SPEC.model_copy(update={"optimizer": SgdSpec(name="sgd", lr=0.1, momentum=0.5), "local": local})
    model, sampler = FlatModel.of(load_task(spec)), Sampler(1, len(SAMPLES))
    start = model.vector()
    together = start.copy()
    delta = contribution(model, SAMPLES.select(sampler, [(0, 100)]), 0)
    optimizers.build(spec, model.size).update(0, together, delta.vector)

    plain = start.copy()
    inner = optimizers.build_inner(spec, model.size, 0)
    for step in range(5):
        inner.update(step, plain, gradient(model, plain, SAMPLES.draw(sampler, [(20 * step, 20 * step + 20)])).vector)
    assert np.linalg.norm(together - plain) <= 1e-6 * np.linalg.norm(plain)


def test_local_steps_that_cannot_be_audited_are_refused() -> None:
    with pytest.raises(InvalidSpecError, match="eps of at least"):
        make(**(SPEC.model_dump(exclude={"tolerance"}) | {"audit_rate": 0.1}))


def test_max_grad_norm_spares_honest_pseudo_gradients_and_bounds_false_ones() -> None:
    spec = SPEC.model_copy(update={"max_grad_norm": 0.01, "local": LocalSteps(steps=20, lr=1.0, momentum=0.0)})
    model = FlatModel.of(load_task(spec))
    delta = contribution(model, SAMPLES, 0).vector
    honest, false = np.zeros_like(delta), np.zeros_like(delta)
    optimizers.build(spec, model.size).update(0, honest, delta)
    optimizers.build(spec, model.size).update(0, false, delta * 1e6)
    assert np.array_equal(honest, -delta) and np.linalg.norm(false) < 5 * np.linalg.norm(delta)


async def test_evaluation_delays_an_outer_step_by_less_than_one_inner_batch() -> None:
    sizes: list[int] = []

    def read(indices: np.ndarray) -> Samples:
        sizes.append(len(indices))
        return TEST.take(indices)

    with TrainingWorkload(load_task(SPEC), SAMPLES, "a") as workload:
        await workload.evaluate(workload.training.parameters, LazySamples(60, read))
    assert sum(sizes) == 60 and max(sizes) < SPEC.global_batch / SPEC.inner_steps / 4
