"""No weights make honest machines disagree, not even those built to turn rounding errors into another gradient.

Each trap is a layer whose weights cancel, so that in float32 its output depends on the order of a sum.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact import seeding
from tests.support.training.programs import classifier_feeds, trace_program, with_spec
from tests.support.validator.scripted_swarm import DATA, FIELDS, Step, Swarm, identities, program, three_trainers

HALF = 520  # of the first hidden layer, which is wider than one block of a matrix product
MACHINES = [("cpu", 2), ("reference", 1)]  # of the trainers; the validator uses the fused kernels on one thread
SETTINGS: dict[str, dict[str, Any]] = {
    "fp32": {},
    "int4": {"codec": "int4"},
}


class Trap(nn.Module):
    """A perceptron whose first hidden layer has each unit twice, and whose `gate` subtracts the twins."""

    def __init__(self, magnitude: float, gain: float) -> None:
        super().__init__()
        with seeding.seeded(0):
            self.first, self.gate, self.last = nn.Linear(6, 2 * HALF), nn.Linear(2 * HALF, 8), nn.Linear(8, 3)
        self.gain = gain
        with torch.no_grad():
            for tensor in (self.first.weight, self.first.bias):
                tensor[HALF:] = tensor[:HALF]
            self.gate.weight.mul_(32).mul_(magnitude)
            self.gate.weight[:, HALF:] = -self.gate.weight[:, :HALF]
            self.gate.bias.zero_()

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        hidden = self.gate(self.first(features).relu()).relu()
        return self.last(hidden * self.gain)  # type: ignore[no-any-return]


def underflow() -> Trap:
    """The twins no longer cancel, and every product is subnormal."""
    trap = Trap(1e-39, 1e38)
    trap.gate.weight.data.abs_()
    return trap


def shifted_logits() -> Trap:
    """Softmax ignores a common shift of the logits, except for the bits that it costs."""
    trap = Trap(1.0, 1.0)
    trap.last.bias.data += 2**20
    return trap


TRAPS: dict[str, Callable[[], Trap]] = {
    "rounding noise": lambda: Trap(1.0, 1e6),
    "overflow": lambda: Trap(5e37, 1e-32),
    "underflow": underflow,
    "shifted logits": shifted_logits,
}


@pytest.fixture(autouse=True)
def threads_for_small_graphs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise these graphs would run on one thread, however many a trainer has."""
    monkeypatch.setattr("hydra_node.compute.exact.fused.executor.OPERATIONS_PER_THREAD", 1)


@cache
def trapped(name: str) -> Program:
    return trace_program(TRAPS[name](), classifier_feeds((6,), 3), micro_batch=4, **FIELDS | {"steps": 2})


def assert_nobody_is_named(job: Program, device: str = "cpu", threads: int = 1) -> Step:
    """Train on one machine and replay on another. Return the first step."""
    swarm = Swarm(job, DATA, identities(2), model=FlatModel.of(job, device, threads))
    steps = swarm.train(job.spec.steps)
    assert not any(map(swarm.culprits, steps))
    return steps[0]


@pytest.mark.parametrize("name", ["rounding noise", "overflow"])
def test_in_float32_the_order_of_a_sum_decides_whether_the_gate_opens(name: str) -> None:
    """This is what got honest trainers slashed while audits allowed for rounding errors."""
    trap = TRAPS[name]().requires_grad_(False)
    units = trap.first(torch.from_numpy(DATA.tensors["X"][:4])).relu().numpy()
    units[:, HALF:] = units[:, :HALF]  # this machine's matrix product may round the twins differently
    terms = units[:, None, :] * trap.gate.weight.numpy()
    twin_by_twin = np.arange(2 * HALF).reshape(2, HALF).T.ravel()
    with np.errstate(over="ignore"):
        left_to_right = terms.cumsum(axis=-1)[..., -1]
    assert not terms[..., twin_by_twin].cumsum(axis=-1)[..., -1].any()
    assert left_to_right.max() * trap.gain > 0.1


@pytest.mark.parametrize(("device", "threads"), MACHINES)
@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize("name", TRAPS)
def test_crafted_weights_are_verified_across_machines(name: str, setting: str, device: str, threads: int) -> None:
    first = assert_nobody_is_named(with_spec(trapped(name), **SETTINGS[setting]), device, threads)
    assert name == "overflow" or any(first.record.norms), "zeros would agree trivially"


@pytest.mark.slow
@pytest.mark.parametrize(("device", "threads"), MACHINES)
def test_chaotic_steps_are_verified_across_machines(device: str, threads: int) -> None:
    fields: dict[str, Any] = {"optimizer": {"name": "adamw", "lr": 0.3}}
    assert_nobody_is_named(program((32, 32, 32), steps=60, global_batch=8, **fields), device, threads)


@pytest.mark.parametrize("codec", ["fp32", "int8", "int4"])
def test_a_gradient_that_overflows_counts_as_zero(codec: str) -> None:
    module = Trap(1.0, 1.0)
    module.last.weight.data[0, 0] = torch.inf
    job = trace_program(module, classifier_feeds((6,), 3), micro_batch=4, **FIELDS | {"steps": 2, "codec": codec})
    assert not any(assert_nobody_is_named(job).record.norms)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("codec", ["fp32", "int8", "int4"])
@pytest.mark.parametrize("scale", [np.nan, np.inf, 1e19, 1e30, 1e38, 1e-22, 1e-44, 0.0])
def test_no_planted_state_gets_an_honest_trainer_named(scale: float, codec: str) -> None:
    """A majority can hand a newcomer any state. Its gradient may then be huge, subnormal or not a number."""
    swarm = three_trainers(codec=codec)
    swarm.state.parameters[-900:] *= np.float32(scale)
    assert not any(map(swarm.culprits, swarm.train(2)))


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_the_bits_of_a_nan_do_not_reach_the_state_digest() -> None:
    digests = set()
    for bits in (0x7FC00000, 0xFFC00000, 0x7FC00001):  # what ARM and x86 generate, and one with a payload
        state = three_trainers().state
        state.apply(np.full(len(state.parameters), bits, np.uint32).view(np.float32), state.sampler_state)
        digests.add(state.digest())
    assert len(digests) == 1
