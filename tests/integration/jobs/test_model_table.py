"""The page of supported models is current, and every architecture that it promises trains what transformers defines."""

import copy
import json
import re
from unittest.mock import Mock

import huggingface_hub
import pytest
import safetensors.torch
import torch
import transformers
from torch.nn import functional

from harness.planning import store_and_check
from hydra_node.compute.exact import attention, tracing
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.recomputation import with_recomputation
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.fidelity import eager
from hydra_node.datasets import importing
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.compiler import draft_model
from hydra_node.models.huggingface import base_model, rebuilding
from hydra_node.models.huggingface.tasks import language_modeling
from hydra_node.models.huggingface.tasks.language_modeling import language_loss
from hydra_node.models.options import InvalidRequestError, TrainingOptions
from hydra_node.models.recipe import Task, TransformersRecipe
from scripts import model_table
from scripts.model_table import LENGTHS, LOSSES, MODELS, PAGE
from tests.support.exact.comparison import distance, exact_gradient, torch_gradient
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow
SUPPORTED = re.findall(r"^\| `(\S+)` \|.*` \|$", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
LANGUAGE_MODELS = [name for name in SUPPORTED if MODELS[name].task is Task.CAUSAL_LM]
TEXTS = [{"text": "a rather long sentence, " * 3, "label": "long"}, {"text": "short", "label": "short"}]


def run_recomputing(graph, inputs, frozen):
    return executor(frozen).run(with_recomputation(graph), inputs)


def trained(model, recipe):
    """Return the module that a job trains, with other weights than at first: a zero would hide errors."""
    with seeded(0), torch.no_grad():
        module = base_model.select_trainable(model, recipe).eval()
        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.add_(0.03 * torch.randn_like(parameter))
    return module


def assert_same_gradient(module, loss, batch, original=None, original_loss=None):
    value, gradient = exact_gradient(module, loss, batch, run_recomputing)
    true_value, true_gradient = torch_gradient(
        original or module, original_loss or (lambda *both: loss(*both)["loss"]), batch, torch.float32
    )
    assert value == pytest.approx(true_value, rel=1e-3)
    assert distance(gradient, true_gradient) < 0.02


def loss_of_each_text_alone(model, batch):
    """What a language model defines: no padding, no batch and no chunks."""
    texts = [tokens[:length] for tokens, length in zip(batch["input"], LENGTHS, strict=True)]
    logits = [model(input_ids=text[None], attention_mask=torch.ones_like(text[None])).logits[0] for text in texts]
    pairs = zip(logits, texts, strict=True)
    return torch.stack([functional.cross_entropy(scores[:-1], text[1:], reduction="sum") for scores, text in pairs])


def test_the_page_is_current():
    page = model_table.render({name: model_table.refusal(name) for name in MODELS})
    assert PAGE.read_text(encoding="utf-8") == page, "run: make generate"
    assert {"phi3", "mamba", "mamba2", "llama", "bert", "vit"} <= set(SUPPORTED)


@pytest.mark.parametrize("name", SUPPORTED)
def test_the_gradient_of_all_weights_is_torchs(name, tmp_path):
    model, recipe = model_table.load(name, model_table.save(name, tmp_path))
    module = trained(model, TransformersRecipe(recipe.task, 0))
    assert_same_gradient(module, LOSSES[recipe.task], model_table.batch(recipe.task))


@pytest.mark.parametrize("name", SUPPORTED)
def test_every_adapter_learns_and_survives_the_export(name, tmp_path):
    model, recipe = model_table.load(name, model_table.save(name, tmp_path / "base"))
    files = {"config.json": model.config.to_json_string().encode()}
    module, loss, batch = trained(model, recipe), LOSSES[recipe.task], model_table.batch(recipe.task)
    losses = loss(module, batch)["loss"]
    losses.sum().backward()
    idle = [key for key, each in module.named_parameters() if ".lora_" in key and each.grad is None]
    assert all(".vision_model.head." in key for key in idle), "only SigLIP's classifier ignores a part of its backbone"

    tensors = {name.removeprefix("state/"): each.clone() for name, each in tracing.state_tensors(module).items()}
    safetensors.torch.save_file({name: each.contiguous() for name, each in tensors.items()}, tmp_path / "tensors")
    (tmp_path / "export").mkdir()
    rebuilding.save_transformers(recipe, files, tmp_path / "tensors", tmp_path / "export")
    exported = type(model).from_pretrained(tmp_path / "export")
    torch.testing.assert_close(loss(exported, batch)["loss"], losses, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("name", LANGUAGE_MODELS)
def test_long_padded_texts_train_a_16_bit_model_as_each_would_alone(name, tmp_path, monkeypatch):
    monkeypatch.setattr(attention, "CHUNK_QUERIES", 8)
    monkeypatch.setattr(attention, "MAX_KEPT_SCORES", 0)
    monkeypatch.setattr(language_modeling, "CHUNK_TOKENS", 16)
    monkeypatch.setattr(language_modeling, "MAX_WHOLE_LOGITS", 0)
    model, recipe = model_table.load(name, model_table.save(name, tmp_path))
    batch = model_table.batch(recipe.task)
    special_tokens = tuple(batch["input"][0, 3:5].tolist())
    for parameter in model.parameters():
        parameter.data = parameter.data.bfloat16()
    module = trained(model, TransformersRecipe(recipe.task, recipe.lora, trained_tokens=special_tokens))
    widened = copy.deepcopy(module).float()
    assert_same_gradient(module, language_loss, batch, widened, loss_of_each_text_alone)
    with eager.graph_precision(None):  # as in the comparison before the escrow
        losses = language_loss(module, batch)["loss"]
        losses.sum().backward()
    torch.testing.assert_close(losses, loss_of_each_text_alone(widened, batch), rtol=1e-4, atol=0)

    heights = []
    module.get_output_embeddings().register_forward_hook(lambda _layer, _inputs, logits: heights.append(logits.shape))
    tracing.trace_forward(module, language_loss, batch)
    assert max(shape[:2].numel() for shape in heights) == language_modeling.CHUNK_TOKENS


@pytest.fixture
def store(ipfs, tmp_path):
    def store(name, rows, **given):
        folder = model_table.save(name, tmp_path / name)
        transformers.AutoTokenizer.from_pretrained(save_model("gpt2", tmp_path / "gpt2")).save_pretrained(folder)
        file, options = tmp_path / "rows.json", TrainingOptions(steps=2, batch=4, lora=2, **given)
        file.write_text(json.dumps([row | {"text": f"{row['text']} {copy}"} for row in rows for copy in range(6)]))
        data = importing.create(ipfs, str(file), ReadOptions(), license_name="none", report=print)
        drafted = draft_model(ipfs, str(folder), data, options, print)
        _, check = store_and_check(ipfs, drafted, options)
        assert not check.warnings()
        return drafted

    return store


@pytest.mark.parametrize("columns", [["text"], ["text", "label"]])
def test_a_nested_text_config_gives_a_job(store, columns):
    rows = [{column: row[column] for column in columns} for row in TEXTS]
    store("gemma3", rows)
    with pytest.raises(InvalidRequestError, match="at most 128"):
        store("gemma3", rows, max_length=129)


@pytest.mark.parametrize("name", sorted(MODELS.keys() - set(SUPPORTED)))
def test_a_refusal_names_the_architecture_and_asks_for_no_change_to_its_code(store, name):
    with pytest.raises(UnsupportedModelError, match=name) as refusal:
        store(name, TEXTS, task=MODELS[name].task)
    assert refusal.value.remedy.startswith("choose another --model")


def test_a_mixture_of_experts_is_refused_before_its_weights_are_downloaded(tmp_path, monkeypatch):
    transformers.MixtralConfig().save_pretrained(tmp_path)
    download = Mock(return_value=tmp_path)
    monkeypatch.setattr(huggingface_hub, "snapshot_download", download)
    with pytest.raises(UnsupportedModelError, match="mixtral is a mixture of experts"):
        base_model.locate("owner/name", print)
    assert [call.kwargs["allow_patterns"] for call in download.call_args_list] == [["config.json"]]
