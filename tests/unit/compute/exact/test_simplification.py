"""A trace makes no pass over memory that another layout or a concatenation can save, and keeps its bits."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.builder import Builder, ValueKind, concat, pruned_graph
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.lowering.simplification import simplified
from hydra_node.compute.exact.seeding import seeded
from tests.support.exact.comparison import distance, exact_gradient, run_everywhere, torch_gradient

SHAPES = [(2, 3, 4, 6), (6, 24), (4, 6, 6), (12, 2, 6), (2, 2, 3, 2, 6), (144,), (8, 1, 18)]


def random_trace(seed):
    """Return a builder and the result of some random permutations, reshapes, concatenations and sums."""
    random = np.random.default_rng(seed)
    builder = Builder()
    value = builder.input("x", ValueKind.FLOAT, (144,)) * 3
    for _ in range(8):
        value = value.reshape(SHAPES[random.integers(len(SHAPES))])
        value = value.permute(random.permutation(value.rank).tolist())
        axis = int(random.integers(value.rank))
        length = value.shape[axis]
        cut = int(random.integers(length))
        match random.integers(4):
            case 0:
                value = concat([value.narrow(axis, cut, length - cut), -value.narrow(axis, 0, cut)], axis)
            case 1:
                value = value - builder.range(length, value.rank - 1 - axis)
            case 2:
                value = value + value.sum([axis]) / 7
            case 3:
                value = value.contiguous() * 1.25
    return builder, value


def test_random_traces_keep_their_bits_and_most_get_shorter():
    inputs = {"x": np.random.default_rng(0).normal(size=144).astype(np.float32)}
    shorter = 0
    for seed in range(200):
        builder, result = random_trace(seed)
        plain = builder.finish({"y": result})
        graph = pruned_graph(simplified(builder.nodes, [result.view], None), {"y": result.view})
        assert run_everywhere(graph, inputs)["y"].tobytes() == run_everywhere(plain, inputs)["y"].tobytes(), seed
        shorter += len(graph.nodes) < len(plain.nodes)
    assert shorter > 100


class Applied(nn.Module):
    """Applies `function` to a trainable tensor (2, 6, 4, 8)."""

    def __init__(self, function):
        super().__init__()
        with seeded(0):
            self.values = nn.Parameter(torch.randn(2, 6, 4, 8))
        self.function = function

    def forward(self):
        return self.function(self.values)


BATCH = {"x": torch.zeros(2)}


def loss(module, _batch):
    return module().flatten(1).square().sum(1)


def checked_nodes(function):
    """Return the nodes of the gradient graph of a function, after comparing its result with torch's."""
    module = Applied(function)
    total, gradient = exact_gradient(module, loss, BATCH)
    true_total, true_gradient = torch_gradient(module, loss, BATCH)
    assert total == pytest.approx(true_total, rel=1e-3)
    assert distance(gradient, true_gradient) < 1e-3
    return tracing.trace_gradient(module, loss, BATCH).graph.nodes


def count(nodes, operator):
    return sum(node.operator is operator for node in nodes)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_rotary_embedding_needs_no_copy_and_one_concatenation_in_each_pass(order):
    def rotate(values):
        heads = values.transpose(1, 2)
        angles = torch.arange(48.0).view(6, 8)
        terms = [
            lambda: heads * angles.cos() * 2,
            lambda: torch.cat([-heads[..., 4:], heads[..., :4]], dim=-1) * angles.sin(),
        ]
        return sum(terms[each]() for each in order).transpose(1, 2)

    nodes = checked_nodes(rotate)
    assert count(nodes, Operator.COPY) == 0
    assert count(nodes, Operator.CONCAT) == 2


@pytest.mark.parametrize(
    ("function", "concatenations"),
    [
        (lambda x: x[:, :2] * x[:, 4:], 1),
        (lambda x: x[:, 4] * x[:, 1] * x[:, 2], 1),
        (lambda x: x[:, :4] * x[:, 2:], 2),
        (lambda x: x[:, :3].sum(1, keepdim=True)[:, :, :2] * x[:, :, 2:], 3),
    ],
    ids=["with a gap", "three", "overlapping", "different axes"],
)
def test_gradients_of_slices_are_joined_unless_they_overlap(function, concatenations):
    assert count(checked_nodes(function), Operator.CONCAT) == concatenations


def test_the_forward_pass_still_adds_zeros_because_that_changes_the_sign_of_zero():
    def padded(_module, batch):
        return {"y": functional.pad(batch["x"], (0, 2)) + functional.pad(batch["x"], (2, 0))}

    graph = tracing.trace_forward(nn.Identity(), padded, {"x": torch.zeros(1, 2)}).graph
    assert count(graph.nodes, Operator.ADD) == 1


def test_a_padding_is_stored_in_the_order_of_the_convolution_that_reads_it():
    convolution = nn.Conv1d(8, 8, 3, groups=8)

    def causal(module, batch):
        return {"y": module(functional.pad(batch["x"].mT, (2, 0)))}

    nodes = tracing.trace_forward(convolution, causal, {"x": torch.zeros(2, 20, 8)}).graph.nodes
    assert [node.shape for node in nodes if node.operator is Operator.CONCAT] == [(2, 22, 8)]


def test_the_pieces_of_a_split_share_one_copy():
    def product(_module, batch):
        first, second, third = batch["x"].transpose(1, 2).split(2, dim=1)
        return {"y": first * second * third}

    graph = tracing.trace_forward(nn.Identity(), product, {"x": torch.zeros(2, 5, 6)}).graph
    assert count(graph.nodes, Operator.COPY) == 1


def test_the_backward_pass_of_an_adapter_repeats_no_product():
    adapter = nn.Sequential(nn.Linear(16, 2, bias=False), nn.Linear(2, 16, bias=False))
    graph = tracing.trace_gradient(adapter, lambda module, batch: module(batch["x"]).sum(1), {"x": torch.zeros(5, 16)})
    assert count(graph.graph.nodes, Operator.MATMUL) == 2 + 3


TARGETS = torch.tensor([3, -100, 0, 31, 7, 7] * 2)


@pytest.mark.parametrize("options", [{}, {"weight": torch.linspace(1, 2, 32)}], ids=["plain", "weighted"])
def test_cross_entropy_reduces_and_reads_only_the_logits(options):
    def entropy(values):
        weights = {name: each.to(values) for name, each in options.items()}
        return functional.cross_entropy(values.view(12, 32) * 2, TARGETS, reduction="none", **weights).view(2, 6)

    nodes = checked_nodes(entropy)
    [logits] = [node.operands[0].node for node in nodes if node.operator is Operator.MAX]
    wide = [node for node in nodes if node.operands and node.operands[0].size == 12 * 32]
    assert count(wide, Operator.SUM) == 1
    assert [node.operands[0].node for node in wide if node.operator is Operator.GATHER] == [logits]


def test_cross_entropy_has_the_bits_of_the_log_softmax_and_ignores_a_target_that_is_no_class():
    def both(_module, batch):
        scores = batch["x"].log_softmax(1)
        losses = functional.nll_loss(scores, batch["target"], reduction="none")
        return {"losses": losses, "chosen": -scores.gather(1, batch["target"][:, None])[:, 0]}

    batch = {"x": torch.linspace(-3, 7, 40).view(4, 10).cos(), "target": torch.tensor([0, 9, 10, -1])}
    graph = tracing.trace_forward(nn.Identity(), both, batch).graph
    outputs = run_everywhere(graph, {"batch/x": batch["x"].numpy(), "batch/target": batch["target"].int().numpy()})
    assert outputs["losses"].tobytes() == outputs["chosen"].tobytes()
    assert (outputs["losses"] > 0).tolist() == [True, True, False, False]


def test_the_log_softmax_of_a_scalar_has_no_row_to_shift():
    assert count(checked_nodes(lambda values: values + values[0, 0, 0, 0].log_softmax(0)), Operator.LOG) == 1
