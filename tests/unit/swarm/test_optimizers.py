"""Torch's optimizers and schedulers give the result of plain PyTorch, with unequal shares and a replaced member."""

import json
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import optim
from torch.optim import lr_scheduler as schedulers

from hydra_node.compute.engine.serialization import save
from hydra_node.compute.engine.state import InvalidStateError
from hydra_node.swarm import update
from hydra_node.swarm.errors import UnsupportedLoopError
from hydra_node.swarm.member import Accumulator
from hydra_node.swarm.model import MONITOR, LoopModel
from hydra_node.swarm.update import UpdateRule, dump_state, load_state
from tests.support.allreduce.mean import weighted_mean
from tests.support.training.loops import BATCH, IMAGES, JOB, LABELS, STEPS, Loop, distance

OPTIMIZERS = [
    "Adadelta",
    "Adafactor",
    "Adagrad",
    "Adam",
    "Adamax",
    "AdamW",
    "ASGD",
    "NAdam",
    "RAdam",
    "RMSprop",
    "Rprop",
]
SCHEDULERS: dict[str, Callable[[Any], Any]] = {
    "chained": lambda o: schedulers.ChainedScheduler([schedulers.ConstantLR(o), schedulers.ExponentialLR(o, 0.9)]),
    "cosine": lambda o: schedulers.CosineAnnealingLR(o, STEPS),
    "cyclic": lambda o: schedulers.CyclicLR(o, 0.01, 0.1, 3),
    "lambda": lambda o: schedulers.LambdaLR(o, lambda step: 1 / (1 + step)),
    "multiplicative": lambda o: schedulers.MultiplicativeLR(o, lambda _: 0.9),
    "multistep": lambda o: schedulers.MultiStepLR(o, [3, 7]),
    "one cycle": lambda o: schedulers.OneCycleLR(o, 0.1, STEPS + 1),
    "plateau": lambda o: schedulers.ReduceLROnPlateau(o, "max", 0.5, patience=1),
    "polynomial": schedulers.PolynomialLR,
    "restarts": lambda o: schedulers.CosineAnnealingWarmRestarts(o, 3),
    "sequential": lambda o: schedulers.SequentialLR(o, [schedulers.LinearLR(o), schedulers.StepLR(o, 2)], [6]),
}
BATCHES = [np.arange(BATCH) + step % 3 * BATCH for step in range(STEPS)]


def replicate(loop: Loop) -> LoopModel:
    update = UpdateRule(tuple(loop.optimizers), (loop.scheduler,) if loop.scheduler else ())
    return LoopModel.of(JOB, update, {module: {} for module in loop.model.modules()}, ())


def contribute(loop: Loop, model: LoopModel, positions: np.ndarray) -> np.ndarray:
    accumulator = Accumulator(model, positions, len(positions), 7)
    for each in list(accumulator.micro_batches):
        loss = loop.backward((IMAGES[each], LABELS[each]), model.steps)
        model.check_unmodified()
        accumulator.add(len(each), {MONITOR: float(loss)})
    return accumulator.vector


def assert_matches_plain_torch(make: Callable[[], Loop]) -> None:
    members = [(loop, replicate(loop)) for loop in (make(), make())]
    for step, positions in enumerate(BATCHES):
        if step == STEPS // 2:
            members[1] = (loop := make()), replicate(loop)
            members[1][1].load_state(load_state(dump_state(members[0][1].state())))
        vectors = [contribute(*member, share) for member, share in zip(members, np.split(positions, [5]), strict=True)]
        for _, model in members:
            model.apply(weighted_mean(vectors, [5, BATCH - 5], [1, 1]))
    expected = make().train_alone([(IMAGES[i], LABELS[i]) for i in each] for each in BATCHES)
    reordered = make().train_alone([(IMAGES[i], LABELS[i]) for i in each[::-1]] for each in BATCHES)
    first, second, start = members[0][0].values(), members[1][0].values(), make().values()
    assert torch.equal(first, second)
    assert distance(first, expected, start) <= max(1e-5, 3 * distance(reordered, expected, start))


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizer(name: str) -> None:
    assert_matches_plain_torch(
        lambda: Loop(make_optimizer=lambda model: getattr(optim, name)(model.parameters(), 0.01))
    )


@pytest.mark.parametrize("name", SCHEDULERS)
def test_scheduler(name: str) -> None:
    assert_matches_plain_torch(lambda: Loop(make_scheduler=SCHEDULERS[name]))


def test_fused_optimizer_with_channels_last() -> None:
    def make_optimizer(model: torch.nn.Module) -> optim.Optimizer:
        return optim.AdamW(model.to(memory_format=torch.channels_last).parameters(), 0.01, amsgrad=True, fused=True)  # type: ignore[call-overload]

    assert_matches_plain_torch(lambda: Loop(make_optimizer=make_optimizer))


def test_two_optimizers() -> None:
    assert_matches_plain_torch(
        lambda: Loop(
            make_optimizer=lambda model: [optim.Adam(model[0].parameters()), optim.SGD(model[1:].parameters())]
        )
    )


@pytest.mark.parametrize(
    ("make_optimizer", "cause"),
    [
        (lambda model: optim.LBFGS(model.parameters()), "LBFGS"),
        (lambda model: optim.SGD(model.double().parameters()), "float64"),
        (lambda model: optim.SGD([{"params": model.parameters(), "schedule": print}]), "builtin_function"),
    ],
)
def test_what_cannot_be_replicated_is_refused(make_optimizer: Any, cause: str) -> None:
    with pytest.raises(UnsupportedLoopError, match=cause):
        replicate(Loop(make_optimizer=make_optimizer))


def test_a_state_cannot_multiply_one_tensor() -> None:
    tree = json.dumps({"list": [{"tensor": ["0", "uint8", [-1]]}] * 2})
    with pytest.raises(InvalidStateError):
        update.load_state(save({"0": np.ones(8, np.uint8)}, {"tree": tree}))
