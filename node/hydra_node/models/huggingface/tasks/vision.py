"""One class for an image."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
import transformers
from PIL import Image
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets import images
from hydra_node.datasets.columns import Row
from hydra_node.models.draft import classification_loss
from hydra_node.models.huggingface.tasks.base import Batch, Preprocessor, required


class ImageClassification(Preprocessor):
    """Resizes and crops images as the model's processor does. The loss applies its normalization."""

    def prepare(self) -> list[Feed]:
        [self._input] = self._select(("image",))
        load = transformers.AutoImageProcessor.from_pretrained
        self.processor = load(self.folder, trust_remote_code=False, backend="pil")
        probe = Image.radial_gradient("L").convert("RGB")
        if self.options.image_size:
            factor = self.options.image_size / self._pixels(probe).shape[-1]
            fields = self.processor.to_dict()
            sizes = {
                name: {side: round(pixels * factor) for side, pixels in dict(fields[name]).items() if pixels}
                for name in ("size", "crop_size")
                if fields.get(name)
            }
            self.processor = load(self.folder, trust_remote_code=False, backend="pil", **sizes)
        pixels = self._pixels(probe)
        # Processors normalize in various ways, but all are affine in each channel.
        normalized = np.asarray(self.processor(probe)["pixel_values"][0], np.float64)
        fits = [np.polyfit(after.ravel(), before.ravel(), 1) for after, before in zip(normalized, pixels, strict=True)]
        self._std, self._mean = np.round(fits, 4).T.tolist()
        _, height, width = pixels.shape
        self.note(f"images are resized and cropped to {width} x {height} pixels (see --image-size)")
        return [Feed(name="input", dtype="float32", shape=pixels.shape), self.label_feed()]

    def encode(self, row: Row) -> Iterator[Row]:
        yield {"input": self._pixels(images.decode(required(row, self._input))), "label": self.label(row)}

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return classification_loss(self.logits(model, batch), batch["label"])

    def logits(self, model: Any, batch: Batch) -> Any:
        """Return each sample's score for each class, of shape (B, classes)."""
        mean = torch.tensor(self._mean).view(-1, 1, 1)
        std = torch.tensor(self._std).view(-1, 1, 1)
        return model(pixel_values=(batch["input"] - mean) / std).logits

    def _pixels(self, image: Image.Image) -> Any:
        pixels = self.processor(image, do_rescale=False, do_normalize=False)["pixel_values"][0]
        return np.rint(np.asarray(pixels, np.float32)).clip(0, 255).astype(np.uint8)
