"""Vector quantization for slow links.

The producer of a contribution or result quantizes it once, and it remains a float32 vector. Packing quantized values is
lossless, so digests, sums and votes work as for any other vector. Rounding is stochastic (Alistarh et al. 2017, QSGD)
and seeded, so it is unbiased without any carried state, and an auditor's replay rounds to the same bits.
"""

from typing import Literal, Protocol

import numpy as np

from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.tensor.vectors import DTYPE, Vector, raw

BLOCK = 128
"""Number of elements that share a scale."""
_SCALE = np.dtype("<u2")  # bfloat16, so that its product with a level is exact in float32
_MIN_SCALE = np.finfo(DTYPE).tiny  # some processors flush smaller numbers to zero

Seed = tuple[int, int]
"""The vector's `packing.rounding_key`, and the chunk's offset in the vector."""


class Codec(Protocol):
    """Quantizer and wire format, applied to one chunk of a vector at a time. Chunks are float32 of shape `(n,)`."""

    def round(self, chunk: Vector, seed: Seed) -> None:
        """Quantize a chunk in place, identically on every machine. Non-finite values stay non-finite."""

    def pack(self, chunk: Vector) -> memoryview:
        """Serialize a quantized chunk losslessly, as `size(n)` bytes."""

    def unpack(self, data: memoryview, out: Vector) -> None:
        """Deserialize `size(n)` bytes into `out`.

        Raises:
            MalformedMessageError: `data` is not the output of `pack` for any quantized chunk.
        """

    def size(self, count: int) -> int:
        """Return the packed size of `count` elements, in bytes."""

    def count(self, size: int) -> int:
        """Return the most elements that fit into `size` packed bytes."""


class Fp32:
    """Uncompressed float32."""

    def round(self, chunk: Vector, seed: Seed) -> None:
        """Do nothing: every value is representable."""

    def pack(self, chunk: Vector) -> memoryview:
        return raw(chunk)

    def unpack(self, data: memoryview, out: Vector) -> None:
        raw(out)[:] = data

    def size(self, count: int) -> int:
        return DTYPE.itemsize * count

    def count(self, size: int) -> int:
        return size // DTYPE.itemsize


class Blockwise:
    """Signed integers of 4 or 8 `bits` with one scale per BLOCK elements.

    The largest element of a block always takes the top level, so that the scale follows from the quantized values.
    """

    def __init__(self, bits: Literal[4, 8]) -> None:
        self._per_byte = 8 // bits
        self._top = (1 << bits - 1) - 1

    def round(self, chunk: Vector, seed: Seed) -> None:
        levels, scales = self._normalize(chunk)
        levels += _dither(levels.shape, seed)
        np.floor(levels, out=levels)
        np.clip(levels, -self._top, self._top, out=levels)
        chunk[:] = _dequantize(levels, scales)[: len(chunk)]

    def pack(self, chunk: Vector) -> memoryview:
        levels, scales = self._normalize(chunk)
        codes = (np.clip(levels, -self._top, self._top) + self._top).astype(np.uint8).reshape(-1)
        if self._per_byte == 2:
            codes = codes[0::2] | codes[1::2] << np.uint8(4)
        head = (scales.view("<u4") >> 16).astype(_SCALE).tobytes()
        return memoryview(head + codes[: self.size(len(chunk)) - len(head)].tobytes())

    def unpack(self, data: memoryview, out: Vector) -> None:
        blocks = -(-len(out) // BLOCK)
        scales = (np.frombuffer(data, _SCALE, blocks).astype("<u4") << 16).view(DTYPE)[:, None]
        codes = np.frombuffer(data, np.uint8, offset=blocks * _SCALE.itemsize)
        if self._per_byte == 2:
            codes = np.stack([codes & 15, codes >> 4], axis=1).reshape(-1)
        levels = np.zeros((blocks, BLOCK), DTYPE)
        levels.reshape(-1)[: len(out)] = codes[: len(out)] - DTYPE.type(self._top)
        # Whoever receives a vector must be able to pack it again, as evidence and for other members.
        with np.errstate(over="ignore", invalid="ignore"):
            usable = (scales >= _MIN_SCALE) & np.isfinite(scales * self._top)
        valid = usable | np.isnan(scales) | (scales.view("<u4") == 0)
        if not (valid & (np.abs(levels).max(axis=1, keepdims=True) == usable * self._top)).all():
            raise MalformedMessageError("a quantized block has an invalid scale, or does not use its top level")
        out[:] = _dequantize(levels, scales)[: len(out)]

    def size(self, count: int) -> int:
        return -(-count // self._per_byte) + _SCALE.itemsize * -(-count // BLOCK)

    def count(self, size: int) -> int:
        return max(0, size - _SCALE.itemsize * -(-size // self.size(BLOCK))) * self._per_byte

    def _normalize(self, chunk: Vector) -> tuple[Vector, Vector]:
        """Return the blocks in units of their scales, and the scales as a column: NaN for non-finite blocks."""
        blocks = np.zeros((-(-len(chunk) // BLOCK), BLOCK), DTYPE)
        blocks.reshape(-1)[: len(chunk)] = chunk
        with np.errstate(invalid="ignore"):
            scales = np.abs(blocks).max(axis=1, keepdims=True) / DTYPE.type(self._top)
        scales[scales < _MIN_SCALE] = 0
        scales[~np.isfinite(scales)] = np.nan
        bits = scales.view("<u4")
        bits &= 0xFFFF0000  # rounds down
        unusable = ~(scales > 0)
        blocks[unusable[:, 0]] = 0
        blocks /= np.where(unusable, DTYPE.type(1), scales)
        return blocks, scales


def _dither(shape: tuple[int, ...], seed: Seed) -> Vector:
    """Return uniform noise in (0, 1). The raw generator output is stable across NumPy versions."""
    drawn = np.random.Philox(key=seed[0], counter=seed[1]).random_raw(shape[0] * BLOCK // 8)
    noise: Vector = drawn.astype("<u8").view("u1").reshape(shape).astype(DTYPE)
    noise += 0.5
    noise /= 256
    return noise


def _dequantize(levels: Vector, scales: Vector) -> Vector:
    """Multiply `levels` by their scales in place and return them flattened."""
    with np.errstate(invalid="ignore"):
        levels *= scales
    levels[np.isnan(scales[:, 0])] = np.nan  # IEEE 754 leaves the bits of a computed NaN to the processor
    return levels.reshape(-1)


CODECS: dict[str, Codec] = {"fp32": Fp32(), "int8": Blockwise(8), "int4": Blockwise(4)}
