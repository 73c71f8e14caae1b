"""An export holds exactly what was trained, in float32, whatever its base model's type."""

import re

import numpy as np
import pytest
import safetensors.torch
import torch
import transformers

from harness.planning import store_program
from hydra_node.compute.engine.state import checkpoint_buffers
from hydra_node.compute.inputs import open_program
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.jobs import trained_model
from hydra_node.models import saving
from hydra_node.models.compiler import draft_model
from hydra_node.models.exported.prediction_code import describe_usage
from hydra_node.models.options import TrainingOptions
from tests.support.training.exports import export_folder
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

TEXT = Column("text", "text")
CLASSES = (
    [TEXT, Column("label", "category", "label", names=("a", "b", "c"))],
    [{"text": "very " * n + "good", "label": n % 3} for n in range(8)],
)
PRICES = (
    [TEXT, Column("price", "number", "label", mean=300_000.0, scale=1000.0)],
    [{"text": "very " * n + "good", "price": 300_000.0 + 500 * n} for n in range(8)],
)
ANSWERS = (
    [Column("question", "text", "prompt"), Column("answer", "text", "completion")],
    [{"question": "very " * n + "good", "answer": "yes"} for n in range(8)],
)


def save_base(kind, folder, dtype, **config):
    save_model(kind, folder, **config)
    weights = safetensors.torch.load_file(folder / "model.safetensors")
    converted = {name: tensor.to(dtype) for name, tensor in weights.items()}
    safetensors.torch.save_file(converted, folder / "model.safetensors")  # the config may now misstate the type
    return folder


def create_job(ipfs, base, data, lora=2):
    """Return a job's module and program, and parameters that differ everywhere from the initial ones."""
    options = TrainingOptions(lora=lora, steps=2, batch=2)
    draft = draft_model(ipfs, str(base), sharded.write(ipfs, *data, license_name="MIT"), options, lambda _: None)
    program = open_program(ipfs, store_program(ipfs, draft, options))
    parameters = program.read_parameters()
    parameters += np.random.default_rng(0).normal(0, 0.1, parameters.shape)
    return draft.module, program, parameters


@pytest.mark.parametrize(
    ("kind", "config", "data", "dtype"),
    [
        ("llama", {}, ANSWERS, torch.bfloat16),
        ("llama", {"tie_word_embeddings": False}, ANSWERS, torch.float32),
        ("gpt2", {}, ANSWERS, torch.float32),
        ("bert", {}, CLASSES, torch.float32),
        ("bert", {}, CLASSES, torch.float16),
        ("bert", {}, PRICES, torch.float16),
        ("llama", {}, PRICES, torch.bfloat16),
    ],
)
def test_the_merged_model_and_the_adapter_equal_the_trained_one(ipfs, tmp_path, monkeypatch, kind, config, data, dtype):
    base = save_base(kind, tmp_path / "base", dtype, **config)
    module, program, parameters = create_job(ipfs, base, data)
    recipe = saving.read_recipe(program)
    assert recipe.trained_tokens or kind != "llama" or data is PRICES
    saving.save_model(program, parameters, tmp_path, is_own=True)

    with torch.no_grad():
        for name, trained in program.unflatten(parameters).items():
            module.get_parameter(name).copy_(torch.from_numpy(trained))
    merged = getattr(transformers, recipe.task.traits.auto_class).from_pretrained(tmp_path)
    assert merged.dtype is torch.float32
    inputs = {"input_ids": torch.tensor([[2, 7, 5, 256, 3]])}
    scale, offset = recipe.output_scaling or (1, 0)
    expected = module(**inputs).logits * scale + offset
    assert (merged(**inputs).logits - expected).abs().max() <= 1e-5 * expected.abs().max()

    monkeypatch.chdir(tmp_path)
    _, code = re.findall(r"```python\n(.*?)```", describe_usage(recipe), re.DOTALL)
    exec(code.replace('"BASE MODEL"', repr(str(base))), card := {})
    assert (card["model"](**inputs).logits - expected).abs().max() <= 1e-5 * expected.abs().max()


def test_weights_of_16_bits_are_widened_and_stay_tied(ipfs, tmp_path):
    base = save_model("llama", tmp_path / "base", hidden_size=64)
    _, program, parameters = create_job(ipfs, base, ANSWERS)
    saving.save_model(program, parameters, tmp_path, is_own=True)

    original, merged = (safetensors.torch.load_file(each / "model.safetensors") for each in (base, tmp_path))
    assert {name: each.dtype for name, each in merged.items()} == dict.fromkeys(original, torch.float32)
    layer = "model.layers.0.self_attn.q_proj"
    trained = program.unflatten(parameters)
    down, up = (torch.from_numpy(trained[f"base_model.model.{layer}.lora_{side}.default.weight"]) for side in "AB")
    assert merged[f"{layer}.weight"].equal(original[f"{layer}.weight"].float() + 2 * (up @ down))
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)
    assert model.lm_head.weight is model.model.embed_tokens.weight


def test_changes_that_16_bits_cannot_hold_survive_the_export_of_a_job_without_adapters(ipfs, tmp_path):
    _, program, _ = create_job(ipfs, save_model("llama", tmp_path / "base"), ANSWERS, lora=0)
    parameters = program.read_parameters() * np.float32(1.001)
    checkpoint = ipfs.add(b"".join(checkpoint_buffers(program, parameters, program.spec.steps)))
    export_folder(ipfs, trained_model.TrainedModel(1, program.spec, checkpoint), tmp_path / "out")

    exact = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out").state_dict()
    for name, trained in program.unflatten(parameters).items():
        assert exact[name].numpy().tobytes() == trained.tobytes(), name
