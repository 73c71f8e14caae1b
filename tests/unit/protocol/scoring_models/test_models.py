"""Scoring models agree with ordinary inference, and give the same integers on every machine and in any company."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from PIL import Image
from transformers.models.t5.modeling_t5 import T5Attention

from hydra_node.compute.exact.fused import executor
from hydra_node.errors import UnsupportedModelError
from hydra_node.protocol.scoring_models import catalog, models
from hydra_node.protocol.scoring_models.models import ExactModule
from tests.support.hub import require_model
from tests.support.machines import start_machine
from tests.support.training.pretrained import save_model

CLASSES: dict[str, Any] = {
    "bert": models.TextEmbedder,
    "vit": models.ImageEmbedder,
    "gpt2": models.LanguageModel,
    "llama": models.LanguageModel,
}
TEXTS = ["good", "very bad film", "good film " * 9, "bad", "very very good film " * 2, "bad film, very bad " * 4]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("models")
    for kind in CLASSES:
        save_model(kind, root / kind, initializer_range=0.3)
    return root


def read(folder: Path) -> dict[str, bytes]:
    return {name: path.read_bytes() for name, path in catalog.in_folder(folder).items()}


def picture(text: str) -> Image.Image:
    random = np.random.default_rng(list(text.encode()))
    return Image.fromarray(random.integers(256, size=(16, 16, 3), dtype=np.uint8))


def results(model: Any, texts: Sequence[str]) -> list[Any]:
    """Return what scoring takes from a model for each text, or for a picture that stands for it."""
    rows: Any
    if isinstance(model, models.TextEmbedder):
        rows = model.embed(texts)
    elif isinstance(model, models.ImageEmbedder):
        rows = model.embed([picture(text) for text in texts])
    else:
        rows = model.losses([model.tokenize(text) for text in texts])
    return [row.tolist() for row in rows]


def all_results(folder: Path, threads: int, batch_tokens: int) -> list[Any]:
    torch.set_num_threads(threads)
    executor.OPERATIONS_PER_THREAD = 1  # these models are too small to get a second thread otherwise
    models.BATCH_TOKENS = batch_tokens
    return [results(model_class(read(folder / kind)), TEXTS) for kind, model_class in CLASSES.items()]


@torch.no_grad()
def test_padded_embeddings_are_those_of_ordinary_inference(folder: Path) -> None:
    plain = transformers.AutoModel.from_pretrained(folder / "bert")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "bert")
    for text, embedding in zip(TEXTS, models.TextEmbedder(read(folder / "bert")).embed(TEXTS), strict=True):
        mean = plain(torch.tensor([tokenizer.encode(text)])).last_hidden_state[0].mean(0)
        expected = (mean / mean.norm() * models.EMBEDDING_NORM).clamp(-127, 127)
        assert embedding == pytest.approx(expected.numpy(), abs=2)


@pytest.mark.parametrize("kind", ["gpt2", "llama"])
@torch.no_grad()
def test_padded_losses_are_those_of_ordinary_inference(folder: Path, kind: str) -> None:
    plain = transformers.AutoModelForCausalLM.from_pretrained(folder / kind, dtype=torch.float32)
    model = models.LanguageModel(read(folder / kind))
    sequences = [model.tokenize(text) for text in TEXTS[:2]]
    for tokens, losses in zip(sequences, model.losses(sequences), strict=True):
        logits = plain(torch.tensor([[plain.config.bos_token_id, *tokens[:-1]]])).logits[0]
        expected = torch.nn.functional.cross_entropy(logits, torch.tensor(tokens), reduction="none")
        assert losses / models.LOG_UNIT == pytest.approx(expected.numpy(), abs=0.02)


@pytest.mark.parametrize("kind", ["bert", "vit", "gpt2"])
def test_result_is_the_same_alone_in_company_and_from_several_threads(folder: Path, kind: str) -> None:
    model = CLASSES[kind](read(folder / kind))
    with ThreadPoolExecutor(3) as pool:
        alone = list(pool.map(lambda text: results(model, [text])[0], TEXTS))
    assert results(model, TEXTS * 5) == alone * 5
    assert alone[0] != alone[1]


@pytest.mark.slow
def test_instruction_set_threads_and_batch_size_change_nothing(folder: Path) -> None:
    with start_machine("sse4") as old, start_machine("avx2") as new:
        first = old.submit(all_results, folder, 1, 1)
        second = new.submit(all_results, folder, 2, 4096)
        assert first.result() == second.result()


def test_t5_assigns_its_usual_buckets_to_relative_positions() -> None:
    """Several positions lie exactly on a boundary, where the last bit of a logarithm decides."""
    bucket = T5Attention._relative_position_bucket
    positions = np.arange(-200, 200, dtype=np.int32)
    exact = ExactModule(torch.nn.Module()).run(lambda _, batch: bucket(batch["positions"]), {"positions": positions})
    assert exact.tolist() == bucket(torch.tensor(positions)).tolist()


def test_model_with_an_unknown_operator_is_refused() -> None:
    runner = ExactModule(torch.nn.Linear(2, 2))
    with pytest.raises(UnsupportedModelError, match="lgamma"):
        runner.run(lambda module, batch: module(batch["x"]).lgamma(), {"x": np.ones((1, 2), np.float32)})


@pytest.mark.slow
@torch.no_grad()
def test_default_image_encoder_agrees_with_ordinary_inference() -> None:
    """DINOv2 interpolates its position embeddings, which no small test model does."""
    import huggingface_hub

    require_model(catalog.IMAGE_ENCODER)
    folder = Path(huggingface_hub.snapshot_download(catalog.IMAGE_ENCODER, allow_patterns=list(catalog.FILES)))
    image = picture("any").resize((models.IMAGE_SIDE, models.IMAGE_SIDE))
    processor = transformers.BitImageProcessorPil.from_pretrained(folder, do_resize=False, do_center_crop=False)
    plain = transformers.AutoModel.from_pretrained(folder)
    expected = plain(**processor(image, return_tensors="pt")).last_hidden_state[0, 0].numpy()
    (embedding,) = models.ImageEmbedder(read(folder)).embed([image])
    assert np.corrcoef(embedding, expected)[0, 1] > 0.999
