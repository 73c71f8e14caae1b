"""DiLoCo's inner and outer steps."""

from typing import Any

import numpy as np
import pytest

from harness.single_process import evaluate
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.compute.optim import optimizers
from hydra_node.compute.spec import AdamWSpec, LocalSteps, SgdSpec
from tests.support.training.digits import digits_samples
from tests.support.training.in_process_swarm import one_step
from tests.support.training.programs import digits_program

SAMPLES, TEST = digits_samples(0, 900), digits_samples(900)
ADAMW = AdamWSpec(lr=3e-3, weight_decay=1e-2, schedule="linear")


def local_program(**fields: Any) -> Program:
    defaults = {"seed": 6, "steps": 6, "global_batch": 900, "local": LocalSteps(steps=20), "optimizer": ADAMW}
    return digits_program(**defaults | fields)


async def test_replicas_stay_identical_and_converge() -> None:
    program = local_program()
    with (
        TrainingWorkload(FlatModel.of(program), SAMPLES, "a") as one,
        TrainingWorkload(FlatModel.of(program), SAMPLES, "b") as other,
    ):
        telemetry: dict[str, Telemetry] = {}
        for step in range(program.spec.steps):
            assert len(await one_step(step, {"a": one, "b": other}, telemetry)) == 1
        # 120 inner steps per member, in 6 outer steps.
        assert evaluate(program, one.training.parameters, TEST).accuracy > 0.85


def test_single_member_with_identity_outer_step_matches_the_inner_optimizer() -> None:
    local = LocalSteps(steps=5, lr=1.0, momentum=0.0)
    program = local_program(optimizer=SgdSpec(lr=0.1, momentum=0.5), local=local)
    model, sampler = FlatModel.of(program), Sampler(1, len(SAMPLES))
    start = model.vector()
    together = start.copy()
    delta = contribution(model, SAMPLES.select(sampler, [(0, 100)]), 0)
    optimizers.build(program.spec).update(0, together, delta.vector)

    plain = model.parameters
    inner = optimizers.build_inner(program.spec)
    for step in range(5):
        inner.update(step, plain, model.gradient(SAMPLES.draw(sampler, [(20 * step, 20 * step + 20)])).vector)
    assert np.linalg.norm(together - plain) <= 1e-6 * np.linalg.norm(plain)


@pytest.mark.parametrize("local", [None, LocalSteps(steps=3)])
def test_a_contribution_that_overflows_is_zero_and_leaves_the_model_unchanged(local: LocalSteps | None) -> None:
    model = FlatModel.of(local_program(local=local))
    model.parameters[:] *= np.float32(1e30)
    before = model.vector()
    samples = SAMPLES.draw_first(model.program.spec, 6)
    assert not np.isfinite(model.gradient(samples).vector).all()
    assert contribution(model, samples, 0).vector.tobytes() == bytes(4 * model.size)
    assert model.parameters.tobytes() == before.tobytes()


def test_max_grad_norm_spares_honest_pseudo_gradients_and_bounds_false_ones() -> None:
    program = local_program(max_grad_norm=0.01, local=LocalSteps(steps=20, lr=1.0, momentum=0.0))
    model = FlatModel.of(program)
    delta = contribution(model, SAMPLES, 0).vector
    honest, false = np.zeros_like(delta), np.zeros_like(delta)
    optimizers.build(program.spec).update(0, honest, delta)
    optimizers.build(program.spec).update(0, false, delta * 1e6)
    assert np.array_equal(honest, -delta) and np.linalg.norm(false) < 5 * np.linalg.norm(delta)
