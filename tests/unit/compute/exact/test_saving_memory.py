"""Recomputation and attention in chunks save memory and time, and compute what the model defines."""

import contextvars
import itertools
from concurrent.futures import CancelledError

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from hydra_node.compute.exact import attention, tracing
from hydra_node.compute.exact.backends import executor, memory_bytes
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.compute.exact.execution_trace import with_trace
from hydra_node.compute.exact.fused import executor as fused
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.recomputation import with_recomputation
from hydra_node.compute.exact.seeding import seeded
from tests.support.exact.comparison import distance, exact_gradient, torch_gradient


def run_fused(graph, inputs, frozen):
    return executor(frozen).run(graph, inputs)


def square(module, batch):
    return module(batch["x"]).square().flatten(1).mean(1)


@pytest.mark.parametrize("layers", [1, 12])
def test_recomputation_changes_no_bit_and_keeps_few_activations(layers):
    with seeded(0):
        blocks = [nn.TransformerEncoderLayer(16, 2, 128, dropout=0.1, batch_first=True) for _ in range(layers)]
        module, batch = nn.Sequential(*blocks), {"x": torch.randn(2, 48, 16)}
    graph, constants = tracing.trace_gradient(module, square, batch)
    kept, recomputed = with_trace(graph), with_trace(with_recomputation(graph))
    inputs = tracing.state_arrays(module)[0] | constants | {"batch/x": batch["x"].numpy()}
    inputs |= {"weight": np.ones(2, np.float32), "key": np.arange(2, dtype=np.int32)}
    expected = executor({}).run(kept, inputs)
    for name, output in executor({}).run(recomputed, inputs).items():
        assert output.tobytes() == expected[name].tobytes(), name
    forward = tracing.trace_forward(module, lambda *both: {"loss": square(*both)}, batch).graph
    assert recomputed.operations <= kept.operations + forward.operations
    if layers > 1:
        assert memory_bytes([recomputed], {}) < memory_bytes([kept], {}) / 2.5


class Attention(nn.Module):
    """Four heads of queries, and `groups` of keys and values. `options` maps the batch to further arguments."""

    def __init__(self, options, groups=4):
        super().__init__()
        self.projection = nn.Linear(8, 8 * (4 + 2 * groups))
        self.options = options
        self.groups = groups

    def forward(self, values):
        heads = self.projection(values).unflatten(-1, (-1, 8)).transpose(1, 2)
        query, key, value = heads.split([4, self.groups, self.groups], dim=1)
        options = self.options(values)
        return functional.scaled_dot_product_attention(query, key, value, enable_gqa=self.groups < 4, **options)


def lag(values):
    positions = torch.arange(values.shape[1])
    return positions[:, None] - positions


MASKS = {
    "causal": lambda values: {"is_causal": True},
    "window": lambda values: {"attn_mask": (lag(values) >= 0) & (lag(values) < 10), "scale": 0.2},
    "biased": lambda values: {"attn_mask": (lag(values) * -0.1).masked_fill(lag(values) < 0, -torch.inf).to(values)},
    "blind rows": lambda values: {"attn_mask": lag(values) > 20},
    "padding": lambda values: {"attn_mask": values[:, None, None, :, 0] > -0.5},
    "none": lambda values: {},
}


@pytest.fixture
def short_chunks(monkeypatch):
    monkeypatch.setattr(attention, "CHUNK_QUERIES", 16)


@pytest.mark.usefixtures("short_chunks")
@pytest.mark.parametrize("mask", MASKS)
@pytest.mark.parametrize(("groups", "kept_scores"), [(4, 1 << 24), (2, 0)])
def test_attention_in_chunks_matches_torch(mask, groups, kept_scores, monkeypatch):
    monkeypatch.setattr(attention, "MAX_KEPT_SCORES", kept_scores)
    with seeded(0):
        module, batch = Attention(MASKS[mask], groups), {"x": torch.randn(2, 53, 8)}
    loss, gradient = exact_gradient(module, square, batch, run_fused)
    true_loss, true_gradient = torch_gradient(module, square, batch)
    assert loss == pytest.approx(true_loss, rel=2e-3)
    assert distance(gradient, true_gradient) < 3e-3


def trace(mask, length):
    return tracing.trace_gradient(Attention(MASKS[mask]), square, {"x": torch.zeros(1, length, 8)}).graph


def test_masked_scores_are_not_computed():
    def scores(mask):
        return sum(node.size for node in trace(mask, 1024).nodes if node.operator is Operator.EXP)

    assert scores("causal") < 0.6 * scores("none")
    assert scores("window") < 0.15 * scores("none")


def test_long_attention_never_holds_all_scores():
    assert memory_bytes([trace("none", 4096)], {}) < 4 * 4 * 4096**2 / 3


def test_a_long_run_can_be_canceled_and_otherwise_gives_the_same_bits(monkeypatch):
    with seeded(0):
        module, batch = Attention(MASKS["causal"]), {"x": torch.randn(2, 53, 8)}
    _, expected = exact_gradient(module, square, batch, run_fused)
    monkeypatch.setattr(fused, "OPERATIONS_PER_PART", 1 << 18)
    assert exact_gradient(module, square, batch, run_fused)[1].tobytes() == expected.tobytes()

    checks = itertools.count()

    def cancel_midway():
        if next(checks) == 4:
            raise CancelledError

    context = contextvars.copy_context()
    context.run(cancellation_check.set, cancel_midway)
    with pytest.raises(CancelledError):
        context.run(exact_gradient, module, square, batch, run_fused)
