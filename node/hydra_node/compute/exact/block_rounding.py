"""Choose the scales and codes with which a frozen weight is stored in 8 or 4 bits. `weights` describes the format.

In 4 bits, a block's largest magnitude is seldom its best scale. So a few scales near that one are tried, each is fitted
to the levels that it selects by least squares, and the best fit wins, as in llama.cpp's IQ4_NL. An element's error is
weighted by the element's square, because a model depends most on its large weights.

The loops work on many blocks side by side. They thus use vectors without reordering any sum, and every processor gives
the same codes.
"""

from collections.abc import Callable
from typing import Any, cast

import numba
import numpy as np

from hydra_node.compute.exact.constants import (
    CODE_BLOCK,
    LEVEL_SLOPE,
    MIN_PEAK,
    NAN_BITS,
    SCALE_BYTES,
    ZERO_OF_4_BITS,
    ZERO_OF_8_BITS,
)
from hydra_node.compute.exact.graph import Array

_F = np.float32
_TILE = 128  # blocks, which fit the first-level cache
_HALF = CODE_BLOCK // 2
_TOP, _BOTTOM = (step * (step * step + LEVEL_SLOPE) for step in (15 - ZERO_OF_4_BITS, -ZERO_OF_4_BITS))
_PEAK_LEVELS = np.array([0.88 * _TOP, 0.97 * _TOP, 1.06 * _TOP, 1.15 * _TOP, 0.97 * _BOTTOM, 1.06 * _BOTTOM], _F)
"""The levels on which the scales that are tried would put a block's peak. More would lower the error by only 1%."""


def _compiled[Function: Callable[..., Any]](function: Function) -> Function:
    return cast(Function, numba.njit(cache=True, nogil=True, error_model="numpy")(function))


def _inlined[Function: Callable[..., Any]](function: Function) -> Function:
    return cast(Function, numba.njit(error_model="numpy", forceinline=True)(function))


@_inlined
def _level(step: Any) -> Any:
    return step * (step * step + _F(LEVEL_SLOPE))


@_inlined
def _nearest_step(value: Any) -> Any:
    """Return the code of 4 bits whose level is nearest to `value`, as its difference from the code of zero.

    The parabola finds each midpoint of two levels to within a twentieth of their distance.
    """
    value = min(max(value, _F(_BOTTOM)), _F(_TOP))
    return np.rint(value * (_F(7.97e-3) - _F(1.85e-6) * abs(value)))


@_inlined
def _fit_scales(ratios: Array, scales: Array) -> None:
    """Find the best scale in 4 bits for each column of `ratios`, which is a block divided by its signed peak."""
    best, products, squares = np.full(_TILE, -1, _F), np.empty(_TILE, _F), np.empty(_TILE, _F)
    for gain in _PEAK_LEVELS:
        products[:], squares[:] = 0, MIN_PEAK
        for row in range(CODE_BLOCK):
            for block in range(_TILE):
                ratio = ratios[row, block]
                level = _level(_nearest_step(ratio * gain))
                weighted = ratio * ratio * level
                products[block] += weighted * ratio
                squares[block] += weighted * level
        for block in range(_TILE):
            scale = products[block] / squares[block]
            is_better = scale * products[block] > best[block]
            scales[block] = scale if is_better else scales[block]
            best[block] = scale * products[block] if is_better else best[block]


@_inlined
def _choose_scales(tile: Array, scales: Array, has_4_bits: bool) -> None:
    """Find the scale, rounded to bfloat16, for each column of `tile`. It is NaN if the column is not finite."""
    peaks, faults = np.full(_TILE, MIN_PEAK, _F), np.zeros(_TILE, _F)
    for row in range(CODE_BLOCK):
        for block in range(_TILE):
            value = tile[row, block]
            peaks[block] = value if abs(value) > abs(peaks[block]) else peaks[block]
            faults[block] += value * _F(0)
    if has_4_bits:
        ratios = np.empty_like(tile)
        for row in range(CODE_BLOCK):
            for block in range(_TILE):
                ratios[row, block] = tile[row, block] / peaks[block]
        _fit_scales(ratios, scales)
    else:
        # Rounding this by 2^-8 leaves the peak on its level. So an export that is encoded again gets the same codes.
        for block in range(_TILE):
            scales[block] = _F(1 / (ZERO_OF_8_BITS - 1))
            peaks[block] = abs(peaks[block])
    bits = scales.view(np.uint32)
    for block in range(_TILE):
        scales[block] *= peaks[block]
        bits[block] = (bits[block] + 0x8000) & 0xFFFF0000 if faults[block] == 0 else NAN_BITS


@_inlined
def _choose_codes(tile: Array, scales: Array, codes: Array, has_4_bits: bool) -> None:
    """Fill `codes` with the bytes that follow each block's scale, in a column for each block."""
    gains = np.empty(_TILE, _F)
    for block in range(_TILE):
        gains[block] = _F(1) / scales[block] if scales[block] != 0 else _F(0)
    for row in range(len(codes)):
        if has_4_bits:
            for block in range(_TILE):
                low = _nearest_step(tile[row, block] * gains[block]) + _F(ZERO_OF_4_BITS)
                high = _nearest_step(tile[_HALF + row, block] * gains[block]) + _F(ZERO_OF_4_BITS)
                codes[row, block] = np.int32(low + _F(16) * high)
        else:
            for block in range(_TILE):
                codes[row, block] = np.int32(np.rint(tile[row, block] * gains[block]) + _F(ZERO_OF_8_BITS))


@_compiled
def _round(values: Array, blocks: Array, has_4_bits: bool) -> None:
    tile, scales = np.zeros((CODE_BLOCK, _TILE), _F), np.zeros(_TILE, _F)
    codes, bits = np.empty((blocks.shape[1] - SCALE_BYTES, _TILE), np.int32), scales.view(np.uint32)
    for first in range(0, len(values), _TILE):
        count = min(_TILE, len(values) - first)
        source, target = values[first:], blocks[first:]
        for block in range(count):
            for row in range(CODE_BLOCK):
                tile[row, block] = source[block, row]
        _choose_scales(tile, scales, has_4_bits)
        _choose_codes(tile, scales, codes, has_4_bits)
        for block in range(count):
            target[block, 0], target[block, 1] = bits[block] >> 16, bits[block] >> 24
            for row in range(len(codes)):
                target[block, SCALE_BYTES + row] = codes[row, block]


def round_blocks(values: Array, blocks: Array, bits: int) -> None:
    """Encode float32 `values` (count, CODE_BLOCK) in 8 or 4 `bits`, as the first rows of the bytes `blocks`.

    A block that is not finite gets the scale NaN.
    """
    values = np.ascontiguousarray(values).view()
    values.flags.writeable = False  # to Numba, a writable array is another type, for which it would compile again
    _round(values, blocks, bits == 4)
