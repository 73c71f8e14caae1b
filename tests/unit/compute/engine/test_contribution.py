"""What trainers contribute to a step."""

import numpy as np

from harness.single_process import evaluate
from hydra_node.batching.telemetry import Telemetry
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.workload import TrainingWorkload
from hydra_node.compute.spec import AdamWSpec
from tests.support.training.digits import digits_samples
from tests.support.training.in_process_swarm import one_step
from tests.support.training.programs import digits_program

SAMPLES, TEST = digits_samples(0, 900), digits_samples(900)
ADAMW = AdamWSpec(lr=3e-3, weight_decay=1e-2, schedule="linear")


async def test_replicas_stay_identical_and_converge() -> None:
    program = digits_program(seed=6, steps=120, global_batch=45, optimizer=ADAMW)
    with (
        TrainingWorkload(FlatModel.of(program), SAMPLES, "a") as one,
        TrainingWorkload(FlatModel.of(program), SAMPLES, "b") as other,
    ):
        telemetry: dict[str, Telemetry] = {}
        for step in range(program.spec.steps):
            assert len(await one_step(step, {"a": one, "b": other}, telemetry)) == 1
        assert evaluate(program, one.training.parameters, TEST).accuracy > 0.85


def test_a_contribution_that_overflows_is_zero_and_leaves_the_model_unchanged() -> None:
    model = FlatModel.of(digits_program())
    model.parameters[:] *= np.float32(1e30)
    before = model.vector()
    samples = SAMPLES.draw_first(model.program.spec, 6)
    assert not np.isfinite(model.gradient(samples).vector).all()
    assert contribution(model, samples).vector.tobytes() == bytes(4 * model.size)
    assert model.parameters.tobytes() == before.tobytes()
