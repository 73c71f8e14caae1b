"""Lowerings of the torch operators that slide a kernel over images: convolution, max pooling and bicubic interpolation.

Images are kept with their channels last, so that a pixel is one row of a table. The forward pass gathers the rows of
each sliding window, and the backward pass scatters them back (Chellapilla et al. 2006).
"""

import functools
import itertools
import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hydra_node.compute.exact.builder import (
    Builder,
    UnsupportedOperatorError,
    Value,
    ValueKind,
    gather,
    matmul,
    scatter_add,
    where,
)
from hydra_node.compute.exact.graph import Shape
from hydra_node.compute.exact.lowering.indexing import flat_position
from hydra_node.compute.exact.lowering.layers import Gradients, per_channel, requested, sum_per_channel
from hydra_node.compute.exact.lowering.reductions import amax, argmax, total
from hydra_node.compute.exact.lowering.registry import OPERATORS, lowers
from hydra_node.compute.exact.lowering.shapes import pad

_CUBIC = -0.75  # torch's parameter of the cubic convolution kernel (Keys 1981)


@dataclass(frozen=True)
class _Sliding:
    """How a window slides along one axis."""

    size: int
    stride: int
    padding: int
    dilation: int = 1

    @property
    def span(self) -> int:
        return self.dilation * (self.size - 1) + 1

    def steps(self, length: int, ceil_mode: bool = False) -> int:
        """Return the number of windows. With `ceil_mode`, the last may overhang if it starts within the data."""
        room = length + 2 * self.padding - self.span
        if not ceil_mode:
            return room // self.stride + 1
        return min(math.ceil(room / self.stride) + 1, math.ceil((length + self.padding) / self.stride))


def _slidings(count: int, *settings: Sequence[int]) -> list[_Sliding]:
    per_axis = [list(setting) * count if len(setting) == 1 else setting for setting in settings]
    return [_Sliding(*axis) for axis in zip(*per_axis, strict=True)]


@dataclass(frozen=True)
class _Windows:
    """The windows over images of the shape (samples, channels, *lengths)."""

    builder: Builder
    shape: Shape
    slidings: Sequence[_Sliding]
    ceil_mode: bool = False

    @property
    def steps(self) -> Shape:
        pairs = zip(self.slidings, self.shape[2:], strict=True)
        return tuple(sliding.steps(length, self.ceil_mode) for sliding, length in pairs)

    def pixels(self) -> Value:
        """Return the position (windows, window size) of each pixel within its image, or -1 for padding."""
        count = len(self.slidings)
        coordinates = []
        for axis, (sliding, steps) in enumerate(zip(self.slidings, self.steps, strict=True)):
            starts = self.builder.range(steps, 2 * count - 1 - axis) * sliding.stride - sliding.padding
            coordinates.append(starts + self.builder.range(sliding.size, count - 1 - axis) * sliding.dilation)
        return flat_position(coordinates, self.shape[2:]).reshape((math.prod(self.steps), -1))

    def unfold(self, images: Value) -> Value:
        """Return the content (samples * windows, window size, channels) of every window."""
        table = images.move(1, -1).reshape((-1, self.shape[1]))
        if self._is_pointwise():
            return table.reshape((-1, 1, self.shape[1]))
        return gather(table, self._rows())

    def fold(self, contents: Value) -> Value:
        """Add up the result of `unfold` where windows overlap."""
        samples, channels, *lengths = self.shape
        if not self._is_pointwise():
            contents = scatter_add(contents, self._rows(), samples * math.prod(lengths))
        return contents.reshape((samples, *lengths, channels)).move(-1, 1)

    def as_images(self, rows: Value) -> Value:
        """Turn a row of channels for each window into (samples, channels, *steps)."""
        return rows.reshape((self.shape[0], *self.steps, -1)).move(-1, 1)

    def _is_pointwise(self) -> bool:
        return all(sliding == _Sliding(1, 1, 0) for sliding in self.slidings)

    def _rows(self) -> Value:
        pixels = self.pixels()
        first_rows = self.builder.range(self.shape[0], 2) * math.prod(self.shape[2:])
        return where(pixels < 0, -1, first_rows + pixels).reshape((-1, pixels.shape[1]))


@dataclass(frozen=True)
class _Convolution:
    """The three products between images, weights and results. Each group of channels is one matrix product."""

    windows: _Windows
    weight: Value
    groups: int

    def forward(self, images: Value) -> Value:
        rows = matmul(self._patches(images), self._filters())
        return self.windows.as_images(rows.move(0, 1))

    def images_gradient(self, gradient: Value) -> Value:
        patches = matmul(self._result_rows(gradient), self._filters().move(1, 2))
        contents = patches.reshape((*patches.shape[:2], -1, self.weight.shape[1])).move(0, 2)
        return self.windows.fold(contents.reshape((*contents.shape[:2], -1)))

    def weight_gradient(self, gradient: Value, images: Value) -> Value:
        filters = matmul(self._result_rows(gradient).move(1, 2), self._patches(images).move(1, 2))
        return filters.reshape(self.weight.move(1, -1).shape).move(-1, 1)

    def _patches(self, images: Value) -> Value:
        contents = self.windows.unfold(images)
        grouped = contents.reshape((*contents.shape[:2], self.groups, -1)).move(2, 0)
        return grouped.reshape((*grouped.shape[:2], -1))

    def _filters(self) -> Value:
        return self.weight.move(1, -1).reshape((self.groups, self.weight.shape[0] // self.groups, -1))

    def _result_rows(self, results: Value) -> Value:
        return results.move(1, -1).reshape((-1, self.groups, results.shape[1] // self.groups)).move(1, 0)


class _DepthwiseConvolution(_Convolution):
    """A convolution along one axis, with a stride of 1, in which each channel has one filter of its own.

    Its matrix products would have a single column. A sum of shifted copies of the input is one elementwise loop.
    """

    def forward(self, images: Value) -> Value:
        (sliding,) = self.windows.slidings
        return self._shifted_sum(images, sliding.padding, range(sliding.size))

    def images_gradient(self, gradient: Value) -> Value:
        (sliding,) = self.windows.slidings
        return self._shifted_sum(gradient, sliding.span - 1 - sliding.padding, range(sliding.size)[::-1])

    def _shifted_sum(self, signals: Value, padding: int, taps: Sequence[int]) -> Value:
        (sliding,) = self.windows.slidings
        frames = pad(signals.move(1, 2), (0, 0, padding, padding)).contiguous()
        filters = self.weight.move(0, 2).contiguous()
        steps = frames.shape[1] - sliding.span + 1
        terms = (
            frames.narrow(1, shift * sliding.dilation, steps) * filters.narrow(1, tap, 1)
            for shift, tap in enumerate(taps)
        )
        return functools.reduce(operator.add, terms).move(2, 1)


def _convolution(images: Value, weight: Value, settings: Sequence[Any]) -> _Convolution:
    """Describe a convolution, given the arguments of ATen's operator that follow the bias."""
    stride, padding, dilation, is_transposed, _output_padding, groups = settings
    if is_transposed:
        raise UnsupportedOperatorError("the model uses a transposed convolution, which exact arithmetic lacks")
    if images.shape[1] != weight.shape[1] * groups:
        raise ValueError(f"a convolution for {weight.shape[1] * groups} channels received {images.shape[1]}")
    slidings = _slidings(weight.rank - 2, weight.shape[2:], stride, padding, dilation)
    is_depthwise = weight.shape[:-1] == (groups, 1) and groups > 1 and slidings[0].stride == 1
    kind = _DepthwiseConvolution if is_depthwise else _Convolution
    return kind(_Windows(images.builder, images.shape, slidings), weight, groups)


@lowers("convolution")
def convolve(images: Value, weight: Value, bias: Value | None, *settings: Any) -> Value:
    result = _convolution(images, weight, settings).forward(images)
    return result if bias is None else result + per_channel(bias, result)


@lowers("convolution_backward")
def convolve_backward(gradient: Value, images: Value, weight: Value, _bias_shape: object, *settings: Any) -> Gradients:
    convolution = _convolution(images, weight, settings[:-1])
    of_bias = sum_per_channel(gradient)
    of_weight = convolution.weight_gradient(gradient, images)
    of_images = convolution.images_gradient(gradient)
    return requested([of_images, of_weight, of_bias], mask=settings[-1])


def _with_samples(images: Value, count: int) -> Value:
    """Pooling also accepts one image without an axis of samples."""
    return images.reshape((-1, *images.shape[-1 - count :]))


def _max_pool(
    count: int,
    images: Value,
    size: Sequence[int],
    stride: Sequence[int] = (),
    padding: Sequence[int] = (0,),
    dilation: Sequence[int] = (1,),
    ceil_mode: bool = False,
) -> tuple[Value, Value]:
    batch = _with_samples(images, count)
    samples, channels = batch.shape[:2]
    windows = _Windows(
        images.builder, batch.shape, _slidings(count, size, stride or size, padding, dilation), ceil_mode
    )
    pixels = windows.pixels()
    contents = windows.unfold(batch).reshape((samples, *pixels.shape, channels))
    candidates = where(pixels.reshape((*pixels.shape, 1)) < 0, -math.inf, contents)
    winners = argmax(candidates, 2) + images.builder.range(pixels.shape[0], 1) * pixels.shape[1]
    positions = gather(pixels.reshape((-1,)), winners)
    shape = images.shape[:-count] + windows.steps
    return windows.as_images(amax(candidates, 2)).reshape(shape), windows.as_images(positions).reshape(shape)


def _max_pool_backward(count: int, gradient: Value, images: Value, *settings: Any) -> Value:
    samples, channels, *lengths = _with_samples(images, count).shape
    rows = _with_samples(gradient, count).move(1, -1)
    pixels = _with_samples(settings[-1], count).move(1, -1)
    first_pixels = images.builder.range(samples, count + 1) * math.prod(lengths)
    positions = (pixels + first_pixels) * channels + images.builder.range(channels)
    sums = scatter_add(rows, positions, images.view.size)
    return sums.reshape((samples, *lengths, channels)).move(-1, 1).reshape(images.shape)


Taps = list[list[tuple[int, float]]]
"""A table for resizing an image along one axis: for each output position, a list of (input position, weight).

The output at that position is the weighted sum of those inputs.
"""


def _tables(builder: Builder, taps: Taps, rank: int) -> tuple[Value, Value]:
    padded = np.array(list(itertools.zip_longest(*taps, fillvalue=(-1, 0.0))))
    weights = builder.table(padded[..., 1], ValueKind.FLOAT)
    return builder.table(padded[..., 0], ValueKind.INT), weights.reshape(weights.shape + (1,) * (rank - 1))


def _bicubic_taps(length: int, steps: int, scale: float | None, align_corners: bool) -> Taps:
    taps = []
    for step in range(steps):
        if align_corners:
            center = step * (length - 1) / max(1, steps - 1)
        else:
            center = (step + 0.5) / (scale or steps / length) - 0.5
        neighbors = range(math.floor(center) - 1, math.floor(center) + 3)
        taps.append([(min(max(each, 0), length - 1), _cubic_kernel(abs(center - each))) for each in neighbors])
    return taps


def _cubic_kernel(distance: float) -> float:
    if distance <= 1:
        return ((_CUBIC + 2) * distance - (_CUBIC + 3)) * distance * distance + 1
    return (((distance - 5) * distance + 8) * distance - 4) * _CUBIC


def _bicubic_maps(shape: Sequence[int], size: Sequence[int], options: Sequence[Any]) -> list[Taps]:
    align_corners, *scales = options
    axes = itertools.zip_longest(shape[2:], size, scales)
    return [_bicubic_taps(length, steps, scale, align_corners) for length, steps, scale in axes]


@lowers("upsample_bicubic2d")
def bicubic(images: Value, size: Sequence[int], *options: Any) -> Value:
    """Resize traced images (samples, channels, height, width) to `size` by bicubic interpolation.

    Vision transformers fit their tables of position embeddings to a photo's size in this way.
    """
    for axis, taps in enumerate(_bicubic_maps(images.shape, size, options), start=-2):
        positions, weights = _tables(images.builder, taps, images.rank)
        images = total(gather(images.move(axis, 0), positions) * weights, 0).move(0, axis)
    return images


@lowers("upsample_bicubic2d_backward")
def bicubic_backward(gradient: Value, size: Sequence[int], shape: Sequence[int], *options: Any) -> Value:
    for axis, taps in enumerate(_bicubic_maps(shape, size, options), start=-2):
        positions, weights = _tables(gradient.builder, taps, gradient.rank)
        gradient = scatter_add(gradient.move(axis, 0) * weights, positions, shape[axis]).move(0, axis)
    return gradient


for _axes in (2, 3):  # torch expresses one dimension as two
    OPERATORS[f"max_pool{_axes}d_with_indices"] = functools.partial(_max_pool, _axes)
    OPERATORS[f"max_pool{_axes}d_with_indices_backward"] = functools.partial(_max_pool_backward, _axes)
    OPERATORS[f"adaptive_max_pool{_axes}d_backward"] = functools.partial(_max_pool_backward, _axes)
