"""The traced CTC loss and its gradient are torch's."""

from functools import partial

import numpy as np
import pytest
import torch
from torch.nn import functional

from hydra_node.compute.exact import backends, tracing
from hydra_node.compute.exact.builder import UnsupportedOperatorError
from hydra_node.compute.exact.execution import CPU, REFERENCE


class Scores(torch.nn.Module):
    def __init__(self, *shape):
        super().__init__()
        self.logits = torch.nn.Parameter(3 * torch.randn(*shape, generator=torch.Generator().manual_seed(0)))


def loss(model, batch, blank=0):
    lengths = batch["frames"], batch["labels"]
    return functional.ctc_loss(model.logits.log_softmax(2), batch["targets"], *lengths, blank, "none", True)


def compare(model, batch, loss=loss, device=CPU):
    traced = tracing.trace_gradient(model, loss, batch)
    weights = torch.arange(1.0, len(batch["frames"]) + 1)
    inputs = {f"batch/{name}": each.int().numpy() for name, each in batch.items()} | tracing.state_arrays(model)[0]
    found = backends.executor(traced.constants, device).run(traced.graph, inputs | {"weight": weights.numpy()})
    model.double().zero_grad()
    expected = loss(model, batch) @ weights.double()
    expected.backward()
    assert found["loss"] == pytest.approx(expected.item(), rel=1e-5)
    np.testing.assert_allclose(found["gradient/logits"], model.logits.grad, atol=1e-6 * len(model.logits) + 1e-4)
    model.float()
    return found


@pytest.mark.parametrize("blank", [0, 4])
def test_repeated_empty_short_and_impossible_transcripts(blank):
    targets = torch.tensor([[1, 1, 2, 3], [2, 0, 0, 0], [0, 0, 0, 0], [3, 3, 3, 0], [1, 2, 3, 1], [1, 1, 1, 0]])
    batch = {"targets": targets, "frames": torch.tensor([9, 1, 4, 5, 4, 4]), "labels": torch.tensor([4, 1, 0, 3, 4, 3])}
    model = Scores(9, 6, 5)
    found, defined = (compare(model, batch, partial(loss, blank=blank), device) for device in (CPU, REFERENCE))
    assert all(found[name].tobytes() == defined[name].tobytes() for name in found)
    assert not found["gradient/logits"][:, 5].any(), "three equal labels need five frames"


def test_a_long_clip_neither_underflows_nor_needs_many_nodes():
    targets = torch.randint(1, 30, (1, 120), generator=torch.Generator().manual_seed(0))
    batch = {"targets": targets, "frames": torch.tensor([390]), "labels": torch.tensor([120])}
    model = Scores(400, 1, 30)
    compare(model, batch)
    assert len(tracing.trace_gradient(model, loss, batch).graph.nodes) < 10 * 400


def test_lengths_in_lists_are_refused():
    def with_lists(model, batch):
        return torch.ops.aten._ctc_loss(model.logits, batch["targets"], [3], [1], 0, False)[0]

    with pytest.raises(UnsupportedOperatorError, match="pass the lengths as tensors"):
        tracing.trace_gradient(Scores(3, 1, 2), with_lists, {"targets": torch.ones(1, 1, dtype=torch.int64)})
