"""Programs as they are planned for `browsers`, with random samples, to compare a browser with the CPU executor."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from torch import nn

from harness.specs import UNKNOWN_DIGEST
from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.engine.program import Program, load_program
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.exact.tracing import Loss
from hydra_node.compute.spec import TrainingSpec
from hydra_node.models import builtin
from hydra_node.models.compiler import trace
from hydra_node.models.draft import IGNORE_INDEX, classification_loss
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.tasks.language_modeling import language_loss
from hydra_node.models.huggingface.tasks.text import PADDING
from hydra_node.models.huggingface.tasks.text_classification import TextClassification
from hydra_node.models.memory_plan import Budget
from hydra_node.models.recipe import SmallModel, Task, TransformersRecipe

CLASSES = 10
_LABEL = Feed(name="label", dtype="int32", minimum=0, maximum=CLASSES - 1)


class Pretrained(NamedTuple):
    """A model's hub name or folder, what it trains, its samples' tokens or pixels per side, and the micro-batch."""

    source: str
    recipe: TransformersRecipe
    length: int
    micro_batch: int


_MINILM = "sentence-transformers/all-MiniLM-L6-v2"
MODELS = {
    "minilm": Pretrained(_MINILM, TransformersRecipe(Task.TEXT_CLASSIFICATION, lora=8), 64, 8),
    "minilm-full": Pretrained(_MINILM, TransformersRecipe(Task.TEXT_CLASSIFICATION), 32, 4),
    "smollm2": Pretrained("HuggingFaceTB/SmolLM2-135M-Instruct", TransformersRecipe(Task.CAUSAL_LM, lora=8), 256, 1),
    "resnet": Pretrained("microsoft/resnet-50", TransformersRecipe(Task.IMAGE_CLASSIFICATION), 224, 1),
}


def cnn_program(folder: Path, shape: tuple[int, ...], micro_batch: int = 16) -> Program:
    """Write the program of `--model cnn` into an empty folder."""
    with seeded(1):
        module = builtin.build(SmallModel.CNN, shape, CLASSES)
    feeds = [Feed(name="input", dtype="float32", shape=shape), _LABEL]
    return _program(folder, module, builtin.network_loss, feeds, micro_batch=micro_batch, buckets=(0,))


def pretrained_program(folder: Path, pretrained: Pretrained) -> Program:
    """Write the program of a transformers model into an empty folder. Texts get two buckets."""
    source, recipe, length, micro_batch = pretrained
    weights, _ = base_model.locate(source, lambda _note: None)
    labels = [] if recipe.task is Task.CAUSAL_LM else [f"class {number}" for number in range(CLASSES)]
    model = base_model.load(weights, recipe.task, labels, 1, lambda _note: None)
    with seeded(1):
        module = base_model.select_trainable(model, recipe).eval()

    if recipe.task is Task.IMAGE_CLASSIFICATION:
        pixels = Feed(name="input", dtype="float32", shape=(3, length, length))
        return _program(folder, module, _image_loss, [pixels, _LABEL], micro_batch=micro_batch, buckets=(0,))
    tokens = Feed(name="input", dtype="int32", minimum=0, maximum=model.config.vocab_size - 1, padding=PADDING)
    buckets = (length // 2, length)
    if recipe.task is Task.CAUSAL_LM:
        feeds = [tokens, tokens.replace(name="label", padding=IGNORE_INDEX)]
        return _program(folder, module, language_loss, feeds, micro_batch=micro_batch, buckets=buckets)
    feeds = [tokens, _LABEL]
    return _program(folder, module, TextClassification.loss, feeds, micro_batch=micro_batch, buckets=buckets)


def _image_loss(model, batch):
    return classification_loss(model(pixel_values=batch["input"]).logits, batch["label"])


def random_samples(program: Program, count: int, random: np.random.Generator, *, shortest: int = 2) -> Samples:
    """Return valid samples for a program's feeds. Their sequences have at least `shortest` elements."""
    longest = program.manifest.max_length
    lengths = random.integers(shortest, longest + 1, count) if longest else None
    tensors = {}
    for feed in program.manifest.feeds:
        shape = (count, *feed.sample_shape(longest))
        if feed.dtype == "float32":
            values = random.standard_normal(shape, np.float32)
        else:
            values = random.integers(feed.minimum, feed.maximum + 1, shape, np.int32)
        if feed.is_sequence and lengths is not None:
            values[np.arange(longest) >= lengths[:, None]] = feed.padding
        tensors[feed.name] = values
    return Samples(tensors, keys=random.integers(0, 1 << 64, count, np.uint64), lengths=lengths)


def _program(
    folder: Path, module: nn.Module, loss: Loss, feeds: Sequence[Feed], *, micro_batch: int, buckets: Sequence[int]
) -> Program:
    traced = trace(module, loss, feeds, [Bucket.of(length, micro_batch) for length in buckets])
    counts = traced.write(folder, traced.fastest_plan(Budget()))
    spec = TrainingSpec.make(
        dataset="random",
        program="local",
        first_gradient=UNKNOWN_DIGEST,
        optimizer={"name": "adamw", "lr": 1e-4},
        global_batch=micro_batch,
        steps=1000,
        seed=1,
        audit_rate=0,
        browsers=True,
        **counts._asdict(),
    )
    return load_program(spec, folder.iterdir())
