"""Enlarge a small photo in the graph, so that trainers download only its original pixels.

A graph has fixed shapes, but photos differ in size. Each photo is therefore stored in the top left corner of a black
canvas, which has the size of the model's input and compresses to almost nothing. An `AxisGrid` for its height and one
for its width say where to interpolate it. `torch.nn.functional.interpolate` cannot do this: it takes one size for a
whole batch, and its default cubic filter is not that of Pillow, which image processors use.
"""

import math
from typing import NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

_FILTER_RADIUS = 2  # in pixels, of the cubic filter; the linear filter reads fewer


class AxisGrid(NamedTuple):
    """The positions along one axis at which a photo is interpolated. The center of its pixel `i` is at position `i`.

    Attributes:
        first: Position of the first output pixel.
        step: Distance between two output pixels, at most 1.
        window: The photo's pixels that affect the output. The others are cropped, and need not be stored.
    """

    first: float
    step: float
    window: range

    @classmethod
    def centered(cls, original: int, resized: int, cropped: int) -> Self:
        """Return the grid that enlarges `original` pixels to `resized`, and keeps the `cropped` ones in the middle."""
        step = original / resized
        margin = (resized - cropped) // 2
        first = (margin + 0.5) * step - 0.5
        last = first + (cropped - 1) * step
        start = max(0, math.floor(first) + 1 - _FILTER_RADIUS)
        stop = min(original, math.ceil(last) + _FILTER_RADIUS)
        return cls(first, step, range(start, stop))


Grids = tuple[AxisGrid, AxisGrid]
"""The grids along a photo's height and width."""
GRIDS_SHAPE = (2, 3)


def pack(
    pixels: NDArray[np.uint8], grids: Grids, shape: tuple[int, ...]
) -> tuple[NDArray[np.uint8], NDArray[np.float32]]:
    """Return a canvas of `shape` with a photo's `pixels` (channels, height, width), and its grids in GRIDS_SHAPE."""
    rows, columns = (grid.window for grid in grids)
    canvas = np.zeros(shape, np.uint8)
    canvas[:, : len(rows), : len(columns)] = pixels[:, rows.start : rows.stop, columns.start : columns.stop]
    numbers = [(grid.first - grid.window.start, grid.step, len(grid.window)) for grid in grids]
    return canvas, np.array(numbers, np.float32)


def upscale(canvases: Tensor, grids: Tensor, resample: int | None) -> Tensor:
    """Enlarge a batch of the results of `pack` as Pillow would, except that no value is rounded to an integer.

    Args:
        canvases: Shape (B, channels, height, width), from 0 to 255.
        grids: Shape (B, *GRIDS_SHAPE).
        resample: Pillow's filter. Any other than the bicubic one is taken as bilinear.

    Returns:
        The photos, each of which now fills its canvas.
    """
    height, width = canvases.shape[2:]
    vertical = _interpolation_matrices(grids[:, 0], height, resample)
    horizontal = _interpolation_matrices(grids[:, 1], width, resample)
    # The cubic filter overshoots at edges. Pillow clips after each pass, and resizes the width first.
    widened = (canvases @ horizontal.transpose(2, 3)).clamp(0, 255)
    return (vertical @ widened).clamp(0, 255)


def _interpolation_matrices(grids: Tensor, side: int, resample: int | None) -> Tensor:
    """Return the weight of each stored pixel in each output pixel, of shape (B, 1, output, stored)."""
    first, step, stored = torch.split(grids.reshape(-1, 3, 1, 1), 1, dim=1)
    pixels = torch.arange(side, dtype=grids.dtype)
    positions = first + step * pixels.unsqueeze(1)
    distances = (positions - pixels).abs()
    weights = _cubic(distances) if resample == Image.Resampling.BICUBIC else (1 - distances).clamp(min=0)
    # At a photo's border, Pillow leaves out the pixels that do not exist and scales up the weights of the others.
    weights = torch.where(pixels < stored, weights, 0.0)
    totals = weights.sum(dim=3, keepdim=True)
    return weights / totals.clamp(min=1e-6)  # a sample of zeros must not put NaN into its batch's gradient


def _cubic(distances: Tensor) -> Tensor:
    """Return the cubic convolution kernel with a = -0.5 (Keys 1981)."""
    near = (1.5 * distances - 2.5) * distances * distances + 1
    far = ((2.5 - 0.5 * distances) * distances - 4) * distances + 2
    return torch.where(distances < 1, near, torch.where(distances < _FILTER_RADIUS, far, 0.0))
