"""Long attention shares keys among a group of heads, repeats no work, and keeps the bits of its results."""

import numpy as np
import pytest
import torch
from blake3 import blake3
from torch import nn
from torch.nn import functional

from hydra_node.compute.exact import attention, tracing
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.graph import Operator
from tests.support.exact.comparison import distance, exact_gradient, torch_gradient

attend = functional.scaled_dot_product_attention
LENGTH = 64
CHUNKS = 4


@pytest.fixture(autouse=True)
def short_chunks(monkeypatch):
    monkeypatch.setattr(attention, "CHUNK_QUERIES", LENGTH // CHUNKS)
    monkeypatch.setattr(attention, "MAX_KEPT_SCORES", 0)


class Operands(nn.Module):
    """Trainable operands for two samples, with six heads of queries, which `function` combines."""

    def __init__(self, function, key_heads=2, width=8):
        super().__init__()
        random = np.random.default_rng(0)

        def parameter(*shape):
            return nn.Parameter(torch.tensor(random.integers(-999, 999, shape) / 512, dtype=torch.float32))

        self.query, self.key, self.value = (parameter(2, LENGTH, each, width) for each in (6, key_heads, key_heads))
        self.bias = parameter(2, 6, LENGTH, LENGTH)
        self.function = function

    def forward(self):
        return self.function(*(each.transpose(1, 2) for each in (self.query, self.key, self.value)), self.bias)


BATCH = {"x": torch.zeros(2)}


def loss(module, _batch):
    return module().square().sum().expand(2)


def repeated(heads):
    """Repeat heads as transformers does."""
    samples, count, *rest = heads.shape
    return heads[:, :, None].expand(samples, count, 6 // count, *rest).reshape(samples, 6, *rest)


GROUPED = {
    "by torch": lambda q, k, v, _: attend(q, k, v, is_causal=True, enable_gqa=True),
    "expanded": lambda q, k, v, _: attend(q, repeated(k), repeated(v), is_causal=True),
    "interleaved": lambda q, k, v, _: attend(q, k.repeat_interleave(3, 1), v.repeat_interleave(3, 1), is_causal=True),
}


def products(module):
    nodes = tracing.trace_gradient(module, loss, BATCH).graph.nodes
    return [node for node in nodes if node.operator is Operator.MATMUL]


@pytest.mark.parametrize("form", GROUPED)
def test_a_group_of_heads_is_one_matrix_and_only_the_scores_are_computed_again(form):
    found = products(Operands(GROUPED[form]))
    assert {node.shape[0] for node in found} == {2 * 2}
    assert len(found) == CHUNKS * (2 + 1 + 4)


def test_nothing_is_copied_for_each_chunk_or_padded():
    nodes = tracing.trace_gradient(Operands(GROUPED["expanded"]), loss, BATCH).graph.nodes
    assert sum(node.operator is Operator.COPY for node in nodes) <= 4
    parts = [nodes[view.node] for node in nodes if node.operator is Operator.CONCAT for view in node.operands]
    assert parts
    assert all(part.operator is not Operator.CONSTANT for part in parts)


@pytest.mark.parametrize(
    ("key_heads", "width", "digest"),
    [(6, 8, "be64e63b7a48"), (2, 8, "0cae7262bea7"), (2, 24, "738ea2fef393"), (1, 24, "9a0b1b3eb7a0")],
)
def test_results_have_the_bits_that_stored_scores_rely_on(key_heads, width, digest):
    module = Operands(GROUPED["expanded"], key_heads, width)
    graph, constants = tracing.trace_forward(module, lambda module, _: {"result": module()}, BATCH)
    result = executor(constants).run(graph, tracing.state_arrays(module)[0])["result"]
    assert blake3(result.tobytes()).hexdigest(6) == digest


def changed_after_repeating(query, key, value, _bias):
    key = repeated(key)
    key[:, 1] *= 2
    return attend(query, key, repeated(value), is_causal=True)


def source_changed_after_repeating(query, key, value, _bias):
    key = key * 1.5
    copies = repeated(key)
    key += query[:, :2]
    return attend(query, copies, repeated(value), is_causal=True)


def repeated_without_gradient(query, key, value, _bias):
    with torch.no_grad():
        key = repeated(key)
    return attend(query, key, repeated(value), is_causal=True)


def with_hook(query, key, value, _bias):
    key = repeated(key)
    key.register_hook(lambda gradient: gradient * 3)
    return attend(query, key, repeated(value), is_causal=True)


def biased(select):
    return lambda q, k, v, bias: attend(q, k, v, select(bias), enable_gqa=True)


UNUSUAL = {
    "changed": changed_after_repeating,
    "source changed": source_changed_after_repeating,
    "without gradient": repeated_without_gradient,
    "hook": with_hook,
    "tiled": lambda q, k, v, _: attend(q, *(x[:, None].expand(2, 3, 2, -1, -1).flatten(1, 2) for x in (k, v))),
    "only keys repeated": lambda q, k, _v, _: attend(q, repeated(k), q.cos(), is_causal=True),
    "bias": biased(lambda bias: bias),
    "bias of heads": biased(lambda bias: bias[0]),
    "bias of samples": biased(lambda bias: bias[:, :1]),
    "bias of keys": biased(lambda bias: bias[0, 0, :1]),
    "mask of heads": biased(lambda bias: bias > 0),
    "no heads": lambda q, k, v, _: attend(q[0, 0], k[0, 0], v[0, 0], is_causal=True),
    "five axes": lambda q, k, v, _: attend(q.unflatten(1, (2, 3)), k[:, :, None], v[:, :, None], is_causal=True),
    "shared by samples": lambda q, k, v, _: attend(q, k[:1], v[:1, ..., :5], is_causal=True, enable_gqa=True),
    "one query": lambda q, k, v, _: attend(q[:, :, :1], k, v, enable_gqa=True),
    "unseen keys": lambda q, k, v, _: attend(q[:, :, :40], k, v, is_causal=True, enable_gqa=True),
}


@pytest.mark.parametrize("form", GROUPED | UNUSUAL)
@pytest.mark.parametrize("kept_scores", [0, 1 << 24])
def test_gradients_match_torch(form, kept_scores, monkeypatch):
    monkeypatch.setattr(attention, "MAX_KEPT_SCORES", kept_scores)
    module = Operands((GROUPED | UNUSUAL)[form])
    total, gradient = exact_gradient(module, loss, BATCH)
    true_total, true_gradient = torch_gradient(module, loss, BATCH)
    assert total == pytest.approx(true_total, rel=3e-3)
    assert distance(gradient, true_gradient) < 3e-3
