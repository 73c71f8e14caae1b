"""The inner loops of the `int8` and `int4` codecs, compiled so that each passes over its vector only once.

Each operator is one correctly rounded IEEE 754 operation, so the result is the same on every processor. `top` is the
highest level, 7 or 127. A packed chunk has a little-endian bfloat16 scale for each block, and then the levels plus
`top`. With 4 bits, the first of two levels is in the low half of its byte. The loops do not check their indices.
"""

from collections.abc import Callable
from typing import Any, cast

import numba
import numpy as np
import numpy.typing as npt

from hydra_node.allreduce.tensor.vectors import SCALE_BLOCK, Vector

Bytes = npt.NDArray[np.uint8]

_MIN_SCALE = np.finfo(np.float32).tiny  # some processors flush smaller numbers to zero
_NAN = np.float32(np.nan)  # IEEE 754 leaves the bits of a computed NaN to the processor
_INT4_TOP = 7
_FLOATS, _BYTES, _TOP = numba.float32[::1], numba.uint8[::1], numba.int32
_READ_FLOATS, _READ_BYTES = _FLOATS.copy(readonly=True), _BYTES.copy(readonly=True)


def _compile[Function: Callable[..., Any]](*arguments: Any) -> Callable[[Function], Function]:
    return cast(Callable[[Function], Function], numba.njit(arguments, cache=True, nogil=True, error_model="numpy"))


@_compile(_READ_FLOATS, _TOP)
def _scale_of(block: Vector, top: int) -> np.float32:
    """Return the value of one level in a block: zero if the block is tiny, and NaN if it is not finite."""
    bits = block.view(np.int32)
    largest = np.int32(0)
    for index in range(len(bits)):  # magnitudes are ordered like their bits, and integers are compared in parallel
        largest = max(largest, np.int32(bits[index] & 0x7FFFFFFF))
    if largest >= 0x7F800000:
        return _NAN
    scale = np.int32(largest).view(np.float32) / np.float32(top)
    if scale < _MIN_SCALE:
        return np.float32(0)
    return np.int32(np.float32(scale).view(np.int32) & 0x7FFF0000).view(np.float32)


@_compile(_READ_FLOATS, _READ_BYTES, _TOP, _FLOATS)
def round_blocks(chunk: Vector, noise: Bytes, top: int, out: Vector) -> None:
    """Write to `out` each element of `chunk`, rounded up or down to a level by its random byte of `noise`."""
    limit = np.float32(top)
    rounded = np.empty(SCALE_BLOCK, np.float32)  # `out` may be `chunk`, which would keep the loop from being vectorized
    for start in range(0, len(chunk), SCALE_BLOCK):
        block, dither = chunk[start : start + SCALE_BLOCK], noise[start : start + SCALE_BLOCK]
        target = out[start : start + SCALE_BLOCK]
        scale = _scale_of(block, top)
        if not scale > 0:
            target[:] = scale
            continue
        for index in range(len(block)):
            # Adding uniform noise and rounding down is unbiased. The nearest level would erase small values for good.
            uniform = (np.float32(dither[index]) + np.float32(0.5)) * np.float32(1 / 256)
            rounded[index] = min(max(np.floor(block[index] / scale + uniform), -limit), limit) * scale
        for index in range(len(block)):
            target[index] = rounded[index]


@_compile(_READ_FLOATS, _TOP, _BYTES)
def pack_blocks(chunk: Vector, top: int, out: Bytes) -> None:
    """Write the scales and the levels of a rounded `chunk` to `out`."""
    limit = np.float32(top)
    blocks = -(-len(chunk) // SCALE_BLOCK)
    width = SCALE_BLOCK // 2 if top == _INT4_TOP else SCALE_BLOCK
    codes = np.empty(SCALE_BLOCK, np.uint8)
    for number in range(blocks):
        block = chunk[number * SCALE_BLOCK : (number + 1) * SCALE_BLOCK]
        scale = _scale_of(block, top)
        bits = np.float32(scale).view(np.int32)
        out[2 * number], out[2 * number + 1] = bits >> 16 & 0xFF, bits >> 24
        codes[:] = top
        if scale > 0:
            for index in range(len(block)):
                codes[index] = np.int32(min(max(block[index] / scale, -limit), limit) + limit)
        target = out[2 * blocks + number * width : 2 * blocks + (number + 1) * width]
        if top == _INT4_TOP:
            for index in range(len(target)):
                target[index] = codes[2 * index] | codes[2 * index + 1] << 4
        else:
            for index in range(len(target)):
                target[index] = codes[index]


@_compile(_READ_BYTES, _TOP, _FLOATS)
def unpack_blocks(data: Bytes, top: int, out: Vector) -> bool:
    """Decode a packed chunk into `out`, and return whether `pack_blocks` could have written it."""
    limit = np.float32(top)
    blocks = -(-len(out) // SCALE_BLOCK)
    width = SCALE_BLOCK // 2 if top == _INT4_TOP else SCALE_BLOCK
    codes = np.empty(SCALE_BLOCK, np.uint8)
    for number in range(blocks):
        target = out[number * SCALE_BLOCK : (number + 1) * SCALE_BLOCK]
        bits = np.uint32(data[2 * number]) << 16 | np.uint32(data[2 * number + 1]) << 24
        scale = np.uint32(bits).view(np.float32)
        source = data[2 * blocks + number * width : 2 * blocks + (number + 1) * width]
        if top == _INT4_TOP:
            for index in range(len(source)):
                codes[2 * index], codes[2 * index + 1] = source[index] & 15, source[index] >> 4
        else:
            for index in range(len(source)):
                codes[index] = source[index]
        highest = np.int32(0)
        for index in range(len(target)):
            level = np.int32(codes[index] - top)
            highest = max(highest, np.int32(abs(level)))
            target[index] = np.float32(level) * scale
        is_usable = scale >= _MIN_SCALE and np.isfinite(scale * limit)
        if not (is_usable or np.isnan(scale) or bits == 0) or highest != (top if is_usable else 0):
            return False
        if np.isnan(scale):
            target[:] = _NAN
    return True


KERNELS = (_scale_of, round_blocks, pack_blocks, unpack_blocks)
"""The compiled functions, whose cached code a sandbox needs."""
