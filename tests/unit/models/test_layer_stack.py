"""Tracing five of a model's equal layers gives the very graphs that tracing all of them does."""

import pytest
import torch
import transformers
from torch import nn

from hydra_node.compute.exact import tracing
from hydra_node.compute.exact.seeding import seeded
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.layer_stack import MIN_LAYERS, REPEATING_TYPES, find_stack
from hydra_node.models.huggingface.tasks.language_modeling import language_loss
from hydra_node.models.recipe import Task, TransformersRecipe


def language_model(kind, rank=2, **settings):
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2, "num_key_value_heads": 1}
    sizes |= {
        "num_hidden_layers": MIN_LAYERS,
        "vocab_size": 50,
        "pad_token_id": 0,
        "bos_token_id": 1,
        "eos_token_id": 1,
    }
    with seeded(0):
        config = transformers.AutoConfig.for_model(kind, **sizes | settings)
        recipe = TransformersRecipe(Task.CAUSAL_LM, rank, trained_tokens=(1,) if rank else ())
        return base_model.select_trainable(transformers.AutoModelForCausalLM.from_config(config), recipe).eval()


def documents(module, loss, batch, stack):
    traced = tracing.trace_gradient_and_scores(module, loss, batch, ["loss", "correct"], stack)
    return [(each.graph.to_bytes(), list(each.constants)) for each in traced]


def count_calls(layer):
    calls = []
    layer.register_forward_pre_hook(lambda *_: calls.append(1))
    return calls


@pytest.mark.parametrize(
    ("kind", "rank", "length", "settings"),
    [
        ("llama", 2, 6, {"tie_word_embeddings": True}),
        pytest.param("llama", 0, 6, {"num_hidden_layers": 11}, marks=pytest.mark.slow),
        pytest.param("mistral", 2, 400, {"sliding_window": 100}, marks=pytest.mark.slow),
        *(pytest.param(kind, 2, 130, {}, marks=pytest.mark.slow) for kind in sorted(REPEATING_TYPES)),
    ],
)
def test_the_graphs_are_those_of_all_layers(kind, rank, length, settings):
    module = language_model(kind, rank, **settings)
    stack = find_stack(module)
    batch = dict.fromkeys(("input", "label"), torch.zeros(2, length, dtype=torch.int64))
    calls = count_calls(stack.layers[-1])
    unrolled = documents(module, language_loss, batch, stack)
    assert not calls
    assert unrolled == documents(module, language_loss, batch, None)


@pytest.mark.slow
def test_a_loss_may_pass_through_the_layers_several_times():
    def loss(model, batch):
        with torch.no_grad(), model.disable_adapter():
            reference = language_loss(model, batch)["loss"]
        swapped = {"input": batch["label"], "label": batch["input"]}
        return language_loss(model, batch)["loss"] * language_loss(model, swapped)["loss"] - reference

    module = language_model("llama")
    stack = find_stack(module)
    batch = dict.fromkeys(("input", "label"), torch.zeros(1, 6, dtype=torch.int64))
    calls = count_calls(stack.layers[-1])
    unrolled = documents(module, loss, batch, stack)
    assert not calls
    assert unrolled == documents(module, loss, batch, None)


def test_layers_with_other_settings_are_no_stack():
    windows = {"use_sliding_window": True, "sliding_window": 4, "max_window_layers": MIN_LAYERS - 1}
    assert find_stack(language_model("qwen2", **windows)) is None
    module = language_model("llama")
    find_stack(module).layers[-1].input_layernorm.variance_epsilon = 1.0
    assert find_stack(module) is None


class Tower(nn.Module):
    def __init__(self, between):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(3, 3) for _ in range(7))
        self.between = between

    def forward(self, batch):
        results = [batch["x"]]
        for layer in self.layers:
            results.append(layer(self.between(results, batch)))
        return results[-1].sum(1)


@pytest.mark.parametrize(
    "between",
    [
        lambda results, _: results[-1] * len(results),
        lambda results, _: results[-1].tanh() if len(results) % 2 else results[-1],
        lambda results, _: results[-1] + results[max(0, len(results) - 3)],
        lambda results, batch: results[-1] + batch["x"] * batch["y"] * 2 + batch["xy"[len(results) % 2]],
    ],
    ids=["scale", "function", "skip", "input"],
)
def test_layers_that_turn_out_to_differ_are_all_traced(between):
    module, batch = Tower(between), dict.fromkeys("xy", torch.zeros(2, 3))
    calls = count_calls(module.layers[-1])
    found = documents(module, Tower.forward, batch, tracing.Stack("layers", module.layers))
    assert calls and found == documents(module, Tower.forward, batch, None)
