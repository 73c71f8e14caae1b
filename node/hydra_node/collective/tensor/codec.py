"""Vector quantization for slow links.

The producer of a contribution or result quantizes it once, and it remains a float32 vector. Packing quantized values is
lossless, so digests, sums and votes work as for any other vector.
"""

from typing import Protocol

import numpy as np
import numpy.typing as npt

from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor.vectors import DTYPE, Vector, raw

BLOCK = 256
"""Number of elements that share a scale in `Int8`."""
_MIN_EXPONENT, _NON_FINITE = -126, 127
"""The smallest scale exponent, and the sentinel exponent of a non-finite block."""

Seed = tuple[int, int]
"""The step and the chunk's offset in the vector."""


class Codec(Protocol):
    """Quantizer and wire format, applied to one chunk of a vector at a time."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        """Quantize a chunk in place. Non-finite values stay non-finite.

        Args:
            chunk: float32 array of shape `(n,)`.
            seed: Seed for unbiased stochastic rounding, reproducible across machines; None rounds to nearest.
        """

    def pack(self, chunk: Vector) -> memoryview:
        """Serialize a quantized chunk losslessly.

        Args:
            chunk: float32 array of shape `(n,)`, already quantized by `round`.

        Returns:
            `size(n)` bytes.
        """

    def unpack(self, data: memoryview, out: Vector) -> None:
        """Deserialize a chunk.

        Args:
            data: `size(n)` bytes produced by `pack`.
            out: float32 array of shape `(n,)` that receives the values.

        Raises:
            MalformedMessageError: If `data` is not a valid encoding.
        """

    def size(self, count: int) -> int:
        """Return the packed size of `count` elements, in bytes."""

    def count(self, size: int) -> int:
        """Return the number of elements in `size` packed bytes."""


class Fp32:
    """Uncompressed float32."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        """Do nothing: every value is representable."""

    def pack(self, chunk: Vector) -> memoryview:
        return raw(chunk)

    def unpack(self, data: memoryview, out: Vector) -> None:
        raw(out)[:] = data

    def size(self, count: int) -> int:
        return DTYPE.itemsize * count

    def count(self, size: int) -> int:
        return size // DTYPE.itemsize


class Bf16:
    """bfloat16 (8 significant bits). Always rounds to nearest, since the bias is negligible."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        chunk[np.isnan(chunk)] = np.nan
        bits = chunk.view("<u4")
        bits += ((bits >> 16) & 1) + 0x7FFF
        bits &= 0xFFFF0000

    def pack(self, chunk: Vector) -> memoryview:
        return np.ascontiguousarray(chunk.view("<u2")[1::2]).data.cast("B")

    def unpack(self, data: memoryview, out: Vector) -> None:
        halves = out.view("<u2")
        halves[0::2] = 0
        halves[1::2] = np.frombuffer(data, "<u2")

    def size(self, count: int) -> int:
        return 2 * count

    def count(self, size: int) -> int:
        return size // 2


class Int8:
    """Blockwise int8: integers in [-127, 127] with a one-byte power-of-two scale per 256 elements."""

    def round(self, chunk: Vector, seed: Seed | None) -> None:
        blocks, exponents = _normalize(chunk)
        if seed is None:
            np.rint(blocks, out=blocks)
        else:
            # The raw generator output is stable across NumPy versions.
            drawn = np.random.Philox(key=seed[0], counter=seed[1]).random_raw(blocks.size // 8)
            noise = drawn.astype("<u8").view("u1").reshape(blocks.shape).astype(DTYPE)
            noise += 0.5
            noise /= 256
            blocks += noise
            np.floor(blocks, out=blocks)
        np.clip(blocks, -127, 127, out=blocks)
        # Normalize -0.0, which int8 cannot represent.
        blocks += 0.0
        chunk[:] = _dequantize(blocks, exponents)[: len(chunk)]

    def pack(self, chunk: Vector) -> memoryview:
        blocks, exponents = _normalize(chunk)
        data = np.empty(self.size(len(chunk)), np.int8)
        data[: len(exponents)] = exponents
        with np.errstate(invalid="ignore"):
            data[len(exponents) :] = blocks.reshape(-1)[: len(chunk)]
        return data.data.cast("B")

    def unpack(self, data: memoryview, out: Vector) -> None:
        count = len(data) - len(out)
        exponents = np.frombuffer(data[:count], np.int8)
        blocks = np.zeros((count, BLOCK), DTYPE)
        blocks.reshape(-1)[: len(out)] = np.frombuffer(data[count:], np.int8)
        if (exponents < _MIN_EXPONENT).any() or (blocks == -128).any():
            raise MalformedMessageError(f"int8 payload contains the value -128 or an exponent below {_MIN_EXPONENT}")
        out[:] = _dequantize(blocks, exponents)[: len(out)]

    def size(self, count: int) -> int:
        return count + -(-count // BLOCK)

    def count(self, size: int) -> int:
        return size - -(-size // (BLOCK + 1))


def _normalize(chunk: Vector) -> tuple[Vector, npt.NDArray[np.int8]]:
    """Return the blocks divided by their scales (magnitudes below 128) and the scale exponents."""
    blocks = np.empty((-(-len(chunk) // BLOCK), BLOCK), DTYPE)
    flat = blocks.reshape(-1)
    flat[: len(chunk)] = chunk
    flat[len(chunk) :] = 0
    absmax = np.maximum(blocks.max(axis=1), -blocks.min(axis=1))
    finite = np.isfinite(absmax)
    _, powers = np.frexp(np.where(finite, absmax, 1.0))
    exponents = np.where(finite, np.clip(powers - 7, _MIN_EXPONENT, _NON_FINITE - 1), _NON_FINITE).astype(np.int8)
    with np.errstate(invalid="ignore"):
        blocks *= _exp2(-exponents.astype(np.int32))
    blocks[~finite] = 0
    return blocks, exponents


def _dequantize(blocks: Vector, exponents: npt.NDArray[np.int8]) -> Vector:
    """Multiply `blocks` by their scales in place and return them flattened."""
    blocks *= _exp2(exponents.astype(np.int32))
    blocks[exponents == _NON_FINITE] = np.nan
    return blocks.reshape(-1)


def _exp2(exponents: npt.NDArray[np.int32]) -> Vector:
    """Return `2**exponents` as a column. Multiplying by it is exact and much faster than elementwise `ldexp`."""
    scales: Vector = np.ldexp(np.ones(len(exponents), DTYPE), exponents)[:, None]
    return scales


CODECS: dict[str, Codec] = {"fp32": Fp32(), "bf16": Bf16(), "int8": Int8()}
