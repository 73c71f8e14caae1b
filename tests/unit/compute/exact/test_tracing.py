"""What a graph cannot express is refused by name, and dropout depends only on a sample's key."""

import contextlib
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.builder import UnsupportedOperatorError
from hydra_node.errors import UnsupportedModelError
from tests.support.exact.comparison import exact_gradient, run_everywhere

BATCH = {"x": torch.ones(4, 3)}


def trace(function, module=None):
    return tracing.trace_gradient(module or nn.Linear(3, 3), lambda model, batch: function(model(batch["x"])), BATCH)


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda y: y.sort().values.sum(1), "aten.sort"),
        (lambda y: torch.fft.fft(y).abs().sum(1), "aten._fft_r2c"),
        (lambda y: torch.div(y.detach(), 2, out=torch.empty(4, 3)), "aten.div with out="),
        (lambda y: nn.functional.avg_pool1d(y[None], 2)[0].sum(1), "aten.avg_pool2d"),
        (lambda y: y.lgamma().sum(1), "aten.lgamma"),
        (lambda y: y.sum(1) if y.sum() > 0 else y.mean(1), "branches on"),
        (lambda y: y.sum(1) * y.max().item(), "branches on"),
        (lambda y: y.sum(1) * y.tolist()[0][0], "branches on"),
        (lambda y: y[y > 0], "boolean mask"),
        (lambda y: y.sum(1) * len(y.nonzero()), "aten.nonzero"),
        (lambda y: y.sum(1) * (y.long() + 2**40).sum(), "32 bits"),
        (lambda y: y.sum(1) * y.view(torch.int32).sum(), "reinterprets"),
        (lambda y: y.sum(1) * torch.rand(4, generator=torch.Generator()), "own generator"),
    ],
)
def test_a_refusal_names_the_cause_and_the_line(function, reason):
    with pytest.raises(UnsupportedOperatorError, match=reason) as refusal:
        trace(function)
    assert f"test_tracing.py, line {function.__code__.co_firstlineno}" in str(refusal.value)


def with_table():
    module = nn.Linear(3, 3)
    module.table, module.source = nn.Buffer(torch.zeros(3)), nn.Buffer(torch.arange(3.0))
    return module


@pytest.mark.parametrize(
    "content",
    [lambda module, y: y[0], lambda module, y: module.bias, lambda module, y: module.table + 1],
    ids=["data", "trained weight", "itself"],
)
def test_a_buffer_may_not_carry_anything_to_the_next_call(content):
    module = with_table()
    with pytest.raises(UnsupportedOperatorError, match="in place"):
        trace(lambda y: (y * module.table.copy_(content(module, y).detach())).sum(1), module)


@pytest.mark.parametrize("tracks_statistics", [True, False])
def test_batch_normalization_must_be_frozen(tracks_statistics):
    module = nn.BatchNorm1d(3, track_running_stats=tracks_statistics)
    with pytest.raises(UnsupportedOperatorError, match=r"call \.eval\(\)"):
        trace(lambda y: y.sum(1), module)


@pytest.mark.parametrize(
    ("function", "reason"),
    [(torch.mean, 'reduction="none"'), (lambda y: {"other": y}, "no tensor"), (lambda y: y.detach().sum(1), "depend")],
)
def test_a_wrong_loss_is_explained(function, reason):
    with pytest.raises(UnsupportedModelError, match=reason):
        trace(function)


@pytest.mark.parametrize("alias", [nn.Parameter, nn.Buffer, lambda weight: weight[1]])
def test_a_second_name_for_trained_memory_is_refused(alias):
    module = nn.Linear(3, 3)
    module.alias = alias(module.weight.detach())
    with pytest.raises(UnsupportedOperatorError, match="shares its memory"):
        trace(lambda y: y.sum(1) * module.alias.sum(), module)


def test_activation_checkpointing_repeats_the_dropout_masks():
    module = nn.Sequential(nn.Linear(3, 8), nn.Dropout(), nn.Linear(8, 8), nn.Dropout(), nn.Tanh())
    before = torch.get_rng_state()
    _, plain = exact_gradient(module, lambda model, batch: model(batch["x"]).sum(1), BATCH)
    _, recomputed = exact_gradient(
        module, lambda model, batch: checkpoint(model, batch["x"], use_reentrant=False).sum(1), BATCH
    )
    np.testing.assert_array_equal(recomputed, plain)
    assert torch.equal(torch.get_rng_state(), before)


def test_tracing_leaves_the_module_and_torch_as_they_were():
    class Caching(nn.Linear):
        def forward(self, x):
            if not hasattr(self, "table"):
                self.table = torch.arange(3)
            return super().forward(x) * self.table

    module = Caching(3, 3)
    graphs = [trace(lambda y: y.sum(1), module).graph.to_bytes() for _ in range(2)]
    assert graphs[0] == graphs[1]
    assert module(BATCH["x"]).isfinite().all()
    assert module.weight.grad is None
    assert not torch.compiler.is_compiling()
    with pytest.raises(ValueError, match="scale"):
        torch.distributions.Normal(0.0, -1.0)


@pytest.mark.parametrize("fails", [False, True])
def test_tracing_undoes_every_change_to_the_module(fails):
    module: Any = nn.Sequential(nn.Linear(3, 3), nn.Dropout())
    module.history, module.config = {"outputs": []}, SimpleNamespace(calls=0)
    module.scale = nn.Buffer(torch.ones(3))
    calls = []
    own_hook = module.register_forward_hook(lambda *_: calls.append("own"))

    def meddle(y):
        module.register_forward_hook(lambda *_: calls.append("forward"))
        module[0].register_forward_pre_hook(lambda *_: calls.append("before"))
        module[0].weight.register_hook(lambda _: calls.append("gradient"))
        module.history["outputs"].append(y)
        module.config.calls += 1
        module.scale = y[0]
        module.append(nn.Tanh()).eval()
        if fails:
            module[0].bias.requires_grad_(False)
            raise KeyError
        return y.sum(1)

    with pytest.raises(KeyError) if fails else contextlib.nullcontext():
        trace(meddle, module)
    assert (module.history, module.config.calls, module.scale.tolist()) == ({"outputs": []}, 0, [1, 1, 1])
    assert len(module) == 2 and module[1].training and module[0].bias.requires_grad
    calls.clear()
    module(BATCH["x"]).sum().backward()
    own_hook.remove()
    module(BATCH["x"])
    assert calls == ["own"]


def masks(keys, probability=0.25):
    def twice(_, batch):
        return {name: functional.dropout(batch["x"], probability) for name in ("first", "second")}

    ones = torch.ones(len(keys), 20_000)
    graph, _ = tracing.trace_forward(nn.Identity(), twice, {"x": ones})
    return run_everywhere(graph, {"batch/x": ones.numpy(), "key": np.array(keys, np.int32)})


def test_dropout_follows_the_key_and_not_the_row():
    np.testing.assert_array_equal(masks([5, 6, 7])["first"][2], masks([7, 1])["first"][0])


@pytest.mark.parametrize("probability", [0.1, 0.5])
def test_dropout_masks_are_unbiased_and_independent(probability):
    rows = np.concatenate(list(masks([0, 1, 2], probability).values()))
    np.testing.assert_allclose((rows == 0).mean(1), probability, atol=0.015)
    np.testing.assert_allclose(rows.mean(1), 1, atol=0.02)
    with_neighbors = np.concatenate([rows, np.roll(rows, 1, axis=1)])
    np.testing.assert_allclose(np.corrcoef(with_neighbors), np.eye(12), atol=0.03)


@pytest.mark.parametrize(
    "draw",
    [
        lambda ones: torch.distributions.Normal(ones * 3, 2.0).rsample(),
        lambda ones: ones.clone().normal_(3, 2),
        lambda ones: torch.normal(ones * 3, 2),
        lambda ones: torch.normal(3, ones * 2),
        lambda ones: torch.normal(3, 2, ones.shape),
    ],
)
def test_normal_noise_has_its_mean_and_deviation(draw):
    ones = torch.ones(2, 20_000)
    graph, constants = tracing.trace_forward(nn.Identity(), lambda _, batch: {"noise": draw(batch["x"])}, {"x": ones})
    inputs = {"batch/x": ones.numpy(), "key": np.array([0, 1], np.int32)}
    noise = run_everywhere(graph, inputs | constants)["noise"]
    assert (noise.mean(), noise.std()) == pytest.approx((3, 2), abs=0.05)
