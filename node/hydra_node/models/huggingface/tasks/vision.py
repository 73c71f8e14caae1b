"""Image classification: predict one class for each photo."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
import transformers
from cachetools import LRUCache
from PIL import Image
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets import images
from hydra_node.datasets.columns import Row
from hydra_node.models.draft import classification_loss
from hydra_node.models.huggingface.tasks.base import Batch, Preprocessor, required
from hydra_node.models.huggingface.tasks.upscaling import GRIDS_SHAPE, AxisGrid, Grids, pack, upscale
from hydra_node.models.options import InvalidRequestError

_ROUNDING_ERROR = 1.25  # of 255; Pillow rounds after each of its two passes, and the graph does not
_CACHED_SIZES = 65_536


class ImageClassification(Preprocessor):
    """Gives a model the pixels that its image processor would, and stores as few of them as possible.

    A photo that the processor enlarges is stored with its original pixels, and enlarged in the graph. Any other is
    stored as the processor has resized and cropped it. The graph normalizes both.
    """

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
        self._shape = pixels.shape
        self._resample = getattr(self.processor, "resample", None)
        self._grids_by_size: LRUCache[tuple[int, int], Grids | None] = LRUCache(_CACHED_SIZES)
        _, height, width = pixels.shape
        self.note(f"images are resized and cropped to {width} x {height} pixels (see --image-size)")
        return [
            Feed(name="input", dtype="float32", shape=pixels.shape),
            Feed(name="grids", dtype="float32", shape=GRIDS_SHAPE),
            self.label_feed(),
        ]

    def encode(self, row: Row) -> Iterator[Row]:
        image = images.decode(required(row, self._input))
        if image.size not in self._grids_by_size:
            self._grids_by_size[image.size] = self._find_grids(image.height, image.width)
        grids = self._grids_by_size[image.size]
        if grids:
            pixels = np.asarray(image).transpose(2, 0, 1)
        else:
            pixels = self._pixels(image)
            if pixels.shape != self._shape:
                raise InvalidRequestError(
                    f"the model's image processor gives this photo the shape {list(pixels.shape)}",
                    expected=f"{list(self._shape)} for all photos",
                    remedy="crop the photos to squares",
                )
            grids = self._centered_grids(pixels.shape[1:], pixels.shape[1:])
        canvas, numbers = pack(pixels, grids, self._shape)
        yield {"input": canvas, "grids": numbers, "label": self.label(row)}

    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        return classification_loss(self.logits(model, batch), batch["label"])

    def logits(self, model: Any, batch: Batch) -> Any:
        """Return each sample's score for each class, of shape (B, classes)."""
        return model(pixel_values=self.pixel_values(batch)).logits

    def pixel_values(self, batch: Batch) -> Tensor:
        """Return the model's normalized input for stored samples, of shape (B, channels, height, width)."""
        mean = torch.tensor(self._mean).view(-1, 1, 1)
        std = torch.tensor(self._std).view(-1, 1, 1)
        return (upscale(batch["input"], batch["grids"], self._resample) - mean) / std

    def _find_grids(self, height: int, width: int) -> Grids | None:
        """Return how the graph enlarges photos of this size, or None if it cannot do what the processor does."""
        channels, canvas_height, canvas_width = self._shape
        for new_height, new_width in self._sizes_before_crop(height, width):
            rows, columns = grids = self._centered_grids((height, width), (new_height, new_width))
            is_enlarged = height <= new_height and width <= new_width
            fits = channels == 3 and len(rows.window) <= canvas_height and len(columns.window) <= canvas_width
            if is_enlarged and fits and self._matches_processor(height, width, grids):
                return grids
        return None

    def _sizes_before_crop(self, height: int, width: int) -> Iterator[tuple[int, int]]:
        """Yield the heights and widths to which the processor may resize a photo, judging by its settings."""
        size = dict(getattr(self.processor, "size", None) or {})
        if size.get("height") and size.get("width"):
            yield size["height"], size["width"]
        if edge := size.get("shortest_edge"):
            kept_fraction = getattr(self.processor, "crop_pct", None) or 1
            new_edge = int(edge / kept_fraction)
            yield new_edge * height // min(height, width), new_edge * width // min(height, width)
            yield edge, edge  # ConvNeXt's processor stretches photos at 384 pixels and above

    def _centered_grids(self, original: tuple[int, int], resized: tuple[int, int]) -> Grids:
        rows, columns = map(AxisGrid.centered, original, resized, self._shape[1:])
        return rows, columns

    def _matches_processor(self, height: int, width: int, grids: Grids) -> bool:
        """Compare the graph with the processor on noise, which reveals any other filter, crop or order of channels."""
        noise = np.random.default_rng(0).integers(256, size=(height, width, 3), dtype=np.uint8)
        expected = self._pixels(Image.fromarray(noise))
        canvas, numbers = pack(noise.transpose(2, 0, 1), grids, self._shape)
        [found] = upscale(torch.tensor(canvas[None]).float(), torch.tensor(numbers[None]), self._resample).numpy()
        return bool(found.shape == expected.shape and np.abs(found - expected).max() <= _ROUNDING_ERROR)

    def _pixels(self, image: Image.Image) -> Any:
        pixels = self.processor(image, do_rescale=False, do_normalize=False)["pixel_values"][0]
        return np.rint(np.asarray(pixels, np.float32)).clip(0, 255).astype(np.uint8)
