"""One class for an image."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from PIL import Image
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets import images
from hydra_node.datasets.columns import Column, Row
from hydra_node.roles.sponsor.losses import classification_loss
from hydra_node.roles.sponsor.options import TrainingOptions
from hydra_node.roles.sponsor.tasks.base import Preprocessor, required


class ImageClassification(Preprocessor):
    """Resizes and crops images as the model's processor does. The loss applies its normalization."""

    def load(self, folder: Path, options: TrainingOptions) -> None:
        [self._input] = self._select(("image",))
        load = transformers.AutoImageProcessor.from_pretrained
        self.processor = load(folder, trust_remote_code=False, backend="pil")
        probe = Image.radial_gradient("L").convert("RGB")
        if options.image_size:
            factor, fields = options.image_size / self._pixels(probe).shape[-1], self.processor.to_dict()
            sizes = {
                name: {side: round(pixels * factor) for side, pixels in dict(fields[name]).items() if pixels}
                for name in ("size", "crop_size")
                if fields.get(name)
            }
            self.processor = load(folder, trust_remote_code=False, backend="pil", **sizes)
        pixels = self._pixels(probe)
        self._shape = pixels.shape
        # Processors normalize in various ways, but all are affine in each channel.
        normalized = np.asarray(self.processor(probe)["pixel_values"][0], np.float64)
        fits = [np.polyfit(after.ravel(), before.ravel(), 1) for after, before in zip(normalized, pixels, strict=True)]
        std, mean = np.round(fits, 4).T.tolist()
        self.loss = ImageClassificationLoss(tuple(mean), tuple(std))
        self.columns = [Column("input", "array", shape=self._shape, dtype="uint8"), self._label_column()]
        _, height, width = self._shape
        self._note(f"images are resized and cropped to {width} x {height} pixels (see --image-size)")

    def encode(self, row: Row) -> Iterator[Row]:
        yield {"input": self._pixels(images.decode(required(row, self._input))), "label": self._label(row)}

    def feeds(self) -> list[Feed]:
        return [Feed(name="input", dtype="float32", shape=self._shape), self._label_feed()]

    def _pixels(self, image: Image.Image) -> Any:
        pixels = self.processor(image, do_rescale=False, do_normalize=False)["pixel_values"][0]
        return np.rint(np.asarray(pixels, np.float32)).clip(0, 255).astype(np.uint8)


@dataclass(frozen=True)
class ImageClassificationLoss:
    """Each sample's loss of predicting `label` from `input`: pixels in [0, 255], normalized per channel."""

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def __call__(self, model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
        mean = torch.tensor(self.mean).view(-1, 1, 1)
        std = torch.tensor(self.std).view(-1, 1, 1)
        logits = model(pixel_values=(batch["input"] - mean) / std).logits
        return classification_loss(logits, batch["label"])
