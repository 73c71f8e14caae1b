"""An export holds exactly what was trained. Only a language model with merged adapters is rounded, to 16 bits."""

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
from hydra_node.models.huggingface import rebuilding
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
    is_rounded = data is ANSWERS
    assert merged.dtype is (torch.bfloat16 if is_rounded else torch.float32)
    inputs = {"input_ids": torch.tensor([[2, 7, 5, 256, 3]])}
    scale, offset = recipe.output_scaling or (1, 0)
    expected = module(**inputs).logits * scale + offset
    tolerance = 4 * torch.finfo(torch.bfloat16).eps if is_rounded else 1e-5
    assert (merged.float()(**inputs).logits - expected).abs().max() <= tolerance * expected.abs().max()

    monkeypatch.chdir(tmp_path)
    _, code = re.findall(r"```python\n(.*?)```", describe_usage(recipe), re.DOTALL)
    exec(code.replace('"BASE MODEL"', repr(str(base))), card := {})
    assert (card["model"](**inputs).logits - expected).abs().max() <= 1e-5 * expected.abs().max()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_merged_language_model_keeps_16_bits_and_its_smallest_changes(ipfs, tmp_path, monkeypatch, dtype):
    monkeypatch.setattr(rebuilding, "_SLAB", 1000)
    base = save_base("gpt2", tmp_path / "base", dtype, n_embd=128)
    _, program, parameters = create_job(ipfs, base, ANSWERS)
    layer = "transformer.h.0.attn.c_attn"
    trained = program.unflatten(parameters)
    down, up = (torch.from_numpy(trained[f"base_model.model.{layer}.lora_{side}.default.weight"]) for side in "AB")
    up *= 0.05 * torch.finfo(dtype).eps
    saving.save_model(program, parameters, tmp_path, is_own=True)

    original, merged = (safetensors.torch.load_file(each / "model.safetensors") for each in (base, tmp_path))
    assert {name: each.dtype for name, each in merged.items()} == dict.fromkeys(original, dtype)
    assert merged["transformer.wpe.weight"].equal(original["transformer.wpe.weight"])
    before, after, change = original[f"{layer}.weight"].float(), merged[f"{layer}.weight"].float(), 2 * (up @ down).T

    def kept_share(weight):
        return float(((weight - before) * change).sum() / change.square().sum())

    assert kept_share((before + change).to(dtype).float()) < 0.7, "the nearest numbers lose much of so small a change"
    assert kept_share(after) == pytest.approx(1, abs=0.05)
    assert torch.allclose(after, before + change, rtol=torch.finfo(dtype).eps, atol=1e-7)
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)
    assert model.lm_head.weight is model.transformer.wte.weight


def test_changes_that_16_bits_cannot_hold_survive_the_export_of_a_job_without_adapters(ipfs, tmp_path):
    _, program, _ = create_job(ipfs, save_model("llama", tmp_path / "base"), ANSWERS, lora=0)
    parameters = program.read_parameters() * np.float32(1.001)
    checkpoint = ipfs.add(b"".join(checkpoint_buffers(program, parameters, program.spec.steps)))
    export_folder(ipfs, trained_model.TrainedModel(1, program.spec, checkpoint), tmp_path / "out")

    exact = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out").state_dict()
    for name, trained in program.unflatten(parameters).items():
        assert exact[name].numpy().tobytes() == trained.tobytes(), name
