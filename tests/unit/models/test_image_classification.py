"""A model sees what its image processor would give it."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
import transformers
from PIL import Image

from hydra_node.compute.exact.tracing import trace_forward
from hydra_node.datasets import images
from hydra_node.datasets.columns import Column
from hydra_node.models.huggingface.tasks.image_classification import ImageClassification
from hydra_node.models.options import InvalidRequestError, TrainingOptions
from tests.support.exact.comparison import run_everywhere

pytestmark = pytest.mark.slow

COLUMNS = [Column("image", "image"), Column("label", "category", "label", names=("cat", "dog"))]
SMALL = [(16, 16), (13, 22), (23, 11), (4, 5)]
OTHERS = [(32, 32), (35, 35), (10, 90), (100, 75)]
SQUARE = {"height": 32, "width": 32}
PROCESSORS = {
    "stretches": ("ViT", {"size": {"height": 32, "width": 40}}),
    "crops": ("Bit", {"size": {"shortest_edge": 37}, "crop_size": SQUARE}),
    "stretches and crops": ("DeiT", {"size": {"height": 36, "width": 36}, "crop_size": SQUARE}),
    "crops a fraction": ("ConvNext", {"size": {"shortest_edge": 32}, "resample": Image.Resampling.BICUBIC}),
    "has another filter": ("ViT", {"size": SQUARE, "resample": Image.Resampling.LANCZOS}),
}


def task_for(folder, family, settings, **options):
    getattr(transformers, f"{family}ImageProcessorPil")(**settings).save_pretrained(folder)
    model = SimpleNamespace(config=transformers.ViTConfig(id2label={0: "cat", 1: "dog"}, label2id={"cat": 0, "dog": 1}))
    return ImageClassification(model, folder, COLUMNS, TrainingOptions(**options), print)


def noise(sizes):
    random = np.random.default_rng(1)
    return [random.integers(256, size=(*size, 3), dtype=np.uint8) for size in sizes]


def encode(task, photos):
    return [sample for photo in photos for sample in task.encode({"image": images.encode(photo), "label": 0})]


@pytest.mark.parametrize(("kind", "image_size"), [*((kind, None) for kind in PROCESSORS), ("crops", 48)])
def test_a_batch_of_mixed_sizes_matches_the_processor_in_torch_and_in_exact_arithmetic(tmp_path, kind, image_size):
    task = task_for(tmp_path, *PROCESSORS[kind], image_size=image_size)
    task.prepare()
    photos = noise(SMALL + OTHERS)
    samples = encode(task, photos)
    batch = {name: torch.tensor(np.stack([each[name] for each in samples])).float() for name in ("input",)}
    graph, constants = trace_forward(torch.nn.Identity(), lambda _, each: {"pixels": task.pixel_values(each)}, batch)
    exact = run_everywhere(graph, {f"batch/{name}": each.numpy() for name, each in batch.items()}, constants)

    expected = np.stack(task.processor(list(map(Image.fromarray, photos)))["pixel_values"])
    for found in (task.pixel_values(batch).numpy(), exact["pixels"]):
        levels = np.abs(found - expected) * 255 * np.reshape(task.processor.image_std, (3, 1, 1))
        assert levels.max() < 0.01


def test_a_processor_whose_output_varies_in_shape_is_refused(tmp_path):
    task = task_for(tmp_path, "Bit", {"size": {"shortest_edge": 32}, "do_center_crop": False})
    task.prepare()
    with pytest.raises(InvalidRequestError, match="crop the photos to squares"):
        encode(task, noise([(10, 20)]))
