"""Image classification: predict one class for each photo."""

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
from hydra_node.models.huggingface.tasks.preprocessor import Batch, Preprocessor, required
from hydra_node.models.options import InvalidRequestError


class ImageClassification(Preprocessor):
    """The task of predicting one class for each photo.

    A photo is stored as the model's image processor has resized and cropped it, with one byte for each value. The
    traced graph normalizes those values, so the model receives the same input as from its processor.
    """

    ESTIMATED_ROWS = 64

    def prepare(self) -> list[Feed]:
        """Load the image processor, measure how it resizes and normalizes photos, and describe a sample's fields."""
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
        self._shape = pixels.shape
        _, height, width = pixels.shape
        self.note(f"images are resized and cropped to {width} x {height} pixels (see --image-size)")
        return [Feed(name="input", dtype="float32", shape=pixels.shape), self.label_feed()]

    def encode(self, row: Row) -> Iterator[Row]:
        pixels = self._pixels(images.decode(required(row, self._input)))
        if pixels.shape != self._shape:
            raise InvalidRequestError(
                f"the model's image processor gives this photo the shape {list(pixels.shape)}",
                expected=f"{list(self._shape)} for all photos",
                remedy="crop the photos to squares",
            )
        yield {"input": pixels, "label": self.label(row)}

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return classification_loss(self.logits(model, batch), batch["label"])

    def logits(self, model: Any, batch: Batch) -> Any:
        """Return each sample's score for each class, of shape (B, classes)."""
        return model(pixel_values=self.pixel_values(batch)).logits

    def pixel_values(self, batch: Batch) -> Tensor:
        """Return the model's normalized input for stored samples, of shape (B, channels, height, width)."""
        mean = torch.tensor(self._mean).view(-1, 1, 1)
        std = torch.tensor(self._std).view(-1, 1, 1)
        return (batch["input"] - mean) / std

    def _pixels(self, image: Image.Image) -> Any:
        pixels = self.processor(image, do_rescale=False, do_normalize=False)["pixel_values"][0]
        return np.rint(np.asarray(pixels, np.float32)).clip(0, 255).astype(np.uint8, order="C")
