"""A dry run needs only a model's config and tokenizer, and a model that does not fit is never downloaded."""

import fnmatch
import shutil

import huggingface_hub
import pytest
import transformers

from hydra_node import JobRequest, TrainingOptions
from hydra_node.errors import HydraError
from hydra_node.events import Planning
from hydra_node.jobs.inputs import JobInputs
from hydra_node.jobs.planning.plan import plan
from tests.integration.jobs.test_large_models import write_sums
from tests.integration.jobs.test_warm_start import photos, texts
from tests.support.training.pretrained import save_model
from tests.support.training.recognizer import random_recognizer_job

pytestmark = pytest.mark.slow

NAME = "owner/model"
DEEP = {"num_hidden_layers": 8, "hidden_size": 64, "intermediate_size": 128}


@pytest.fixture
def notes():
    return []


@pytest.fixture
def make_plan(ipfs, notes):
    def make(model, data, *, is_estimate=True, **options):
        def report(event):
            if isinstance(event, Planning):
                notes.append(event.message)

        request = JobRequest(model=str(model), data=str(data), training=TrainingOptions(steps=40, batch=2, **options))
        inputs = JobInputs({str(data): str(data)}, [])
        return plan(request, inputs, ipfs, report, publishes=False, is_estimate=is_estimate)

    return make


@pytest.fixture
def publish(tmp_path, monkeypatch):
    """Return a function that serves a folder as the hub's model NAME, and returns the folder of its downloads."""
    cache = tmp_path / "cache" / "1234"
    cache.mkdir(parents=True)

    def serve(folder):
        def download(_name, *, allow_patterns, **_):
            for file in folder.iterdir():
                if any(fnmatch.fnmatch(file.name, pattern) for pattern in allow_patterns):
                    shutil.copy(file, cache)
            return cache

        monkeypatch.setattr(huggingface_hub, "snapshot_download", download)
        return cache

    return serve


@pytest.fixture
def sums(tmp_path):
    return write_sums(tmp_path / "sums.jsonl", 1)


@pytest.mark.parametrize("kind", ["llama", "gpt2", "bert", "vit"])
def test_a_dry_run_downloads_no_weights_and_shows_the_sizes_of_the_job(ipfs, tmp_path, make_plan, publish, sums, kind):
    sizes = {"llama": DEEP, "gpt2": {"n_embd": 64}}.get(kind, {"hidden_size": 64})
    cache = publish(save_model(kind, tmp_path / "hub", **sizes))
    data = {"bert": texts, "vit": photos}.get(kind, lambda _: sums)(ipfs)
    estimate = make_plan(NAME, data, lora=2)
    assert not list(cache.glob("*.safetensors"))
    assert estimate.is_estimate and estimate.samples_per_s > 0

    job = make_plan(NAME, data, lora=2, is_estimate=False)
    assert (cache / "model.safetensors").exists() and job.check.distance < 0.05
    assert estimate.spec.parameters == job.spec.parameters
    assert estimate.spec.frozen_bytes == pytest.approx(job.spec.frozen_bytes, rel=0.02)


@pytest.mark.parametrize("kind", ["whisper", "wav2vec2-bert"])
def test_a_dry_run_on_speech_downloads_no_weights(tmp_path, make_plan, publish, notes, kind):
    cache = publish(save_model(kind, tmp_path / "hub"))
    assert make_plan(NAME, random_recognizer_job(tmp_path).data).samples_per_s > 0
    assert not list(cache.glob("*.safetensors"))
    assert not any("borrowing" in note for note in notes), "a model without weights hears no language"


def test_a_model_that_does_not_fit_is_refused_before_its_download(tmp_path, make_plan, publish, sums):
    cache = publish(save_model("llama", tmp_path / "hub", **DEEP))
    with pytest.raises(HydraError, match=r"does not fit.*--memory 1"):
        make_plan(NAME, sums, lora=2, memory=0.001, is_estimate=False)
    assert not list(cache.glob("*.safetensors"))


def test_adapters_on_a_folder_without_weights_are_estimated_but_not_trained(tmp_path, make_plan, sums, notes):
    folder = save_model("llama", tmp_path / "model")
    (folder / "model.safetensors").unlink()
    assert "LoRA rank 8" in make_plan(folder, sums, lora=8).spec.provenance.description
    assert any("will need them" in note for note in notes)
    assert "from scratch" in make_plan(folder, sums).spec.provenance.description
    with pytest.raises(HydraError, match="add its safetensors files"):
        make_plan(folder, sums, lora=8, is_estimate=False)


def test_a_config_that_is_too_large_to_train_from_scratch_is_never_allocated(tmp_path, make_plan, sums):
    sizes = {"hidden_size": 8192, "intermediate_size": 28_672, "num_hidden_layers": 8, "num_attention_heads": 64}
    transformers.LlamaConfig(**sizes).save_pretrained(tmp_path / "model")
    with pytest.raises(HydraError, match=r"training all of its 8,\d+,\d+,\d+ weights.*--lora 8"):
        make_plan(tmp_path / "model", sums, is_estimate=False)
    estimate = make_plan(tmp_path / "model", sums, memory=64)
    assert "LoRA rank 8" in estimate.spec.provenance.description
    assert estimate.input_bytes > estimate.spec.frozen_bytes == pytest.approx(2 * estimate.spec.frozen, rel=0.01)
