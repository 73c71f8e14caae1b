"""Arithmetic and hashing of vectors: what every member must do in exactly the same way.

A vector is float32, little-endian, one dimension. It is cut into at most `MAX_CHUNKS` chunks whose size depends on its
length alone. Its digest is the BLAKE3 hash of its length and its chunks' hashes, so an owner of some chunks can check
them against a list that the sender signed once, and who has hashed the chunks has hashed the vector.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType

import numpy as np
import numpy.typing as npt
from blake3 import blake3

Vector = npt.NDArray[np.float32]

MAX_SIZE = 2**31
"""Numbers of a vector."""
MAX_CHUNKS = 64
MIN_CHUNK = 1024
DTYPE = np.dtype("<f4")
BLOCK = 16 * 1024
"""Numbers that are added up at a time."""
ROW = 4096
"""Numbers whose squares are added up in float32 before float64 takes over."""
TINY = 1e-30


def chunk_length(size: int) -> int:
    """How many numbers a chunk of a vector of `size` numbers has (the last one may have fewer)."""
    return max(MIN_CHUNK, math.ceil(size / MAX_CHUNKS))


@lru_cache(maxsize=4096)
def combine(size: int, digests: tuple[bytes, ...]) -> bytes:
    """The digest of a vector of `size` numbers whose chunks have these digests."""
    return blake3(b"hydra-vector/2" + size.to_bytes(8, "big") + b"".join(digests)).digest()


def vector_digest(vector: Vector) -> bytes:
    """The digest by which records name a contribution or a result."""
    chunk = chunk_length(len(vector))
    cuts = range(0, len(vector), chunk)
    return combine(len(vector), tuple(blake3(raw(vector[at : at + chunk])).digest() for at in cuts))


def raw(vector: Vector) -> memoryview:
    """The little-endian float32 bytes of a vector, without a copy where it lies in that form."""
    return np.ascontiguousarray(vector, dtype=DTYPE).data.cast("B") if len(vector) else memoryview(b"")


def from_bytes(raw: bytes | bytearray | memoryview) -> Vector:
    """The vector of these bytes, without a copy."""
    return np.frombuffer(raw, dtype=DTYPE)


@lru_cache(maxsize=64)
def shards(size: int, peers: tuple[str, ...]) -> Mapping[str, tuple[int, int]]:
    """Who owns which numbers: (start, stop) by peer, equal up to one chunk; without peers that would own none."""
    chunk = chunk_length(size)
    count = math.ceil(size / chunk)
    cuts = [count * place // len(peers) for place in range(len(peers) + 1)]
    bounds = ((cuts[i] * chunk, min(cuts[i + 1] * chunk, size)) for i in range(len(peers)))
    return MappingProxyType({peer: bound for peer, bound in zip(peers, bounds, strict=True) if bound[0] < bound[1]})


def squared_norm(part: Vector) -> float:
    """The sum of squares; infinite or NaN exactly when some number is."""
    rows = part[: len(part) // ROW * ROW].reshape(-1, ROW)
    rest = part[len(rows) * ROW :]
    with np.errstate(over="ignore", invalid="ignore"):
        total = float(np.einsum("i,i->", rest, rest))
        if len(rows):
            total += float(np.einsum("ij,ij->i", rows, rows).sum(dtype=np.float64))
    if TINY < total < math.inf:
        return total
    # squares of float32 can be too large or too small for float32, but not for float64
    wide = part.astype(np.float64)
    return float(np.einsum("i,i->", wide, wide))


def weights(samples: Sequence[int], clips: Sequence[float]) -> tuple[float, ...]:
    """What each contribution counts for in the mean: samples x clip / all samples."""
    total = sum(samples) or 1
    return tuple(n * c / total for n, c in zip(samples, clips, strict=True))


def sum_into(place: Vector, parts: Sequence[Vector], weights: Sequence[float], before: Vector | None = None) -> None:
    """Writes `before` + sum(weight x part) to `place`.

    In the order given, block by block so that sums stay in the processor's cache; each product and each sum is rounded
    to float32 by itself, so the result is the same bits everywhere, and whether or not it is done in several turns.
    """
    weighed = [(part, DTYPE.type(weight)) for part, weight in zip(parts, weights, strict=True) if weight]
    scratch = np.empty(min(BLOCK, len(place)), DTYPE)
    for at in range(0, len(place), BLOCK):
        block = place[at : at + BLOCK]
        rest = weighed
        if before is not None:
            block[:] = before[at : at + BLOCK]
        elif weighed:
            (first, weight), *rest = weighed
            np.multiply(first[at : at + BLOCK], weight, out=block)
        else:
            # the zero that changes nothing that is added to it, not even another zero's sign
            block[:] = -0.0
        product = scratch[: len(block)]
        for part, weight in rest:
            np.multiply(part[at : at + BLOCK], weight, out=product)
            np.add(block, product, out=block)


def weighted_mean(parts: Sequence[Vector], samples: Sequence[int], clips: Sequence[float]) -> Vector:
    """sum(samples x clip x part) / sum(samples), in the order given; zeros for no samples."""
    result = np.empty(len(parts[0]), DTYPE)
    sum_into(result, parts, weights(samples, clips))
    return result


def clip_factors(norms: Sequence[float], samples: Sequence[int], slack: float) -> tuple[float, ...]:
    """What each contribution is scaled by: 1, or radius / norm for one that is longer than its radius.

    The radius of b_i of B samples is slack x median norm x sqrt(B / b_i): a mean of fewer samples is noisier. The
    median is the lower one. Fewer than three contributions have no meaningful median and are not clipped.
    """
    counted = [norm for norm, count in zip(norms, samples, strict=True) if count]
    if slack <= 0 or len(counted) < 3:
        return (1.0,) * len(norms)
    typical = slack * statistics.median_low(counted)
    total = sum(samples)
    radii = [typical * math.sqrt(total / count) if count else math.inf for count in samples]
    return tuple(1.0 if norm <= radius else radius / norm for norm, radius in zip(norms, radii, strict=True))
