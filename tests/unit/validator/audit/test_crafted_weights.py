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

from hydra_node.exact import seeding
from hydra_node.training.engine.program import Program
from tests.support.training.programs import classifier_feeds, trace_program, with_spec
from tests.support.validator.audit_rounds import RATE, Audits
from tests.support.validator.training_round import FIELDS, Swarm, Vector, identities, program, samples

DATA = samples()
HALF = 520  # of the first hidden layer, which is wider than one block of a matrix product
MACHINES = [("cpu", 2), ("reference", 1)]  # of the trainers; the validator uses the fused kernels on one thread
SETTINGS: dict[str, dict[str, Any]] = {
    "fp32": {},
    "int4 with local steps": {"codec": "int4", "local": {"steps": 3}},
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
    monkeypatch.setattr("hydra_node.exact.fused.executor.OPERATIONS_PER_THREAD", 1)


@cache
def trapped(name: str) -> Program:
    return trace_program(TRAPS[name](), classifier_feeds((6,), 3), micro_batch=4, **FIELDS | {"steps": 2})


def assert_paid_in_full(job: Program, device: str = "cpu", threads: int = 1) -> Swarm:
    swarm = Swarm(job, DATA, identities(2), device=device, threads=threads, clip=job.spec.clip)
    swarm.train(job.spec.steps)
    audits = Audits.of(swarm).post_all(swarm)
    result = audits.settle()
    assert audits.verdicts() == {"verified": 2 * job.spec.steps} and not result.penalties
    assert result.total == job.spec.steps * job.spec.global_batch * RATE
    return swarm


def first_contribution(swarm: Swarm) -> Vector:
    return swarm.vectors.unpack(swarm.entries[swarm.peers[0]][0].contribution)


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
    swarm = assert_paid_in_full(with_spec(trapped(name), **SETTINGS[setting]), device, threads)
    assert name == "overflow" or first_contribution(swarm).any(), "zeros would agree trivially"


@pytest.mark.slow
@pytest.mark.parametrize(("device", "threads"), MACHINES)
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_chaotic_local_steps_are_verified_across_machines(optimizer: str, device: str, threads: int) -> None:
    fields: dict[str, Any] = {"optimizer": {"name": optimizer, "lr": 0.3}, "local": {"steps": 60}}
    assert_paid_in_full(program((32, 32, 32), steps=2, global_batch=240, **fields), device, threads)


@pytest.mark.parametrize("codec", ["fp32", "int8", "int4"])
def test_a_gradient_that_overflows_is_paid_as_zero(codec: str) -> None:
    module = Trap(1.0, 1.0)
    module.last.weight.data[0, 0] = torch.inf
    job = trace_program(module, classifier_feeds((6,), 3), micro_batch=4, **FIELDS | {"steps": 2, "codec": codec})
    assert not first_contribution(assert_paid_in_full(job)).any()
