"""Arithmetic and hashing of gradient vectors, which must give the same bits on every member.

A vector is a 1-D little-endian float32 array, split into at most `MAX_CHUNKS` chunks based only on its length. Its
digest is the BLAKE3 hash of its length and chunk hashes, so a member that receives only a slice can verify its chunks
against a list that the sender signed once, and no second hashing pass is needed.
"""

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from types import MappingProxyType

import numpy as np
import numpy.typing as npt
from blake3 import blake3

Vector = npt.NDArray[np.float32]

MAX_SIZE = 2**31
"""The most elements that a gradient vector may have."""
MAX_CHUNKS = 64
MIN_CHUNK = 1024
DTYPE = np.dtype("<f4")
BLOCK = 16 * 1024
"""The number of elements that `sum_into` adds at a time, so that they stay in the CPU cache."""
SCALE_BLOCK = 128
"""The number of consecutive elements that share one scale factor in the `int8` and `int4` formats."""
ROW = 16 * 1024
"""The number of squares that `squared_norm` adds in float32 before it continues in float64."""
NORM_SLACK = 1.01  # far above the factor by which the computed norms of one vector differ between machines
TINY = 1e-30
MIN_COMPARED = 3
"""The fewest gradients that a step must have for each one to be clipped by comparing its norm with the others'.

With only two, there is no telling which of them has the false norm.
"""


def chunk_length(size: int) -> int:
    """Return the elements per chunk, the unit of hashing, for a vector of `size` elements. The last may be shorter."""
    return max(MIN_CHUNK, math.ceil(size / MAX_CHUNKS))


@lru_cache(maxsize=4096)
def combine(size: int, digests: tuple[bytes, ...]) -> bytes:
    """Return the digest of a whole vector of `size` elements, given the `digests` of its chunks."""
    # A peer chooses the list. Without lengths, it could move the boundaries and so authorize other chunks.
    delimited = b"".join(len(digest).to_bytes(4, "big") + digest for digest in digests)
    return blake3(b"hydra-vector/3" + size.to_bytes(8, "big") + delimited).digest()


def vector_digest(vector: Vector) -> bytes:
    """Hash a gradient vector, and return the digest by which a step's record identifies it."""
    chunk = chunk_length(len(vector))
    cuts = range(0, len(vector), chunk)
    return combine(len(vector), tuple(blake3(raw(vector[at : at + chunk])).digest() for at in cuts))


def raw(vector: Vector) -> memoryview:
    """Return a vector's little-endian float32 bytes, without copying them where possible."""
    return np.ascontiguousarray(vector, dtype=DTYPE).data.cast("B") if len(vector) else memoryview(b"")


def from_bytes(raw: bytes | bytearray | memoryview) -> Vector:
    """Return a float32 vector that views these little-endian bytes, without copying them."""
    return np.frombuffer(raw, dtype=DTYPE)


@lru_cache(maxsize=64)
def shards(size: int, peers: tuple[str, ...], shares: tuple[int, ...] = ()) -> Mapping[str, tuple[int, int]]:
    """Divide a vector of `size` elements among `peers` at chunk boundaries, and return each peer's `(start, stop)`.

    The slices are proportional to `shares`, or equal without them. Peers whose slices are empty are omitted.
    """
    chunk = chunk_length(size)
    count = math.ceil(size / chunk)
    ends = list(accumulate(shares or (1,) * len(peers), initial=0))
    cuts = [count * end // ends[-1] for end in ends]
    bounds = ((cuts[i] * chunk, min(cuts[i + 1] * chunk, size)) for i in range(len(peers)))
    return MappingProxyType({peer: bound for peer, bound in zip(peers, bounds, strict=True) if bound[0] < bound[1]})


def squared_norm(part: Vector) -> float:
    """Return the sum of the squares of a vector's elements. It is non-finite if and only if an element is."""
    rows = part[: len(part) // ROW * ROW].reshape(-1, ROW)
    rest = part[len(rows) * ROW :]
    with np.errstate(over="ignore", invalid="ignore"):
        total = float(np.vecdot(rest, rest))
        if len(rows):
            total += float(np.vecdot(rows, rows).sum(dtype=np.float64))
    if TINY < total < math.inf:
        return total
    # Squares of float32 values can overflow or underflow float32, but not float64.
    wide = part.astype(np.float64)
    return float(np.einsum("i,i->", wide, wide))


def weights(samples: Sequence[int], clips: Sequence[float]) -> tuple[float, ...]:
    """Return the factor of each member's gradient in the average: its share of all `samples`, times its clip factor."""
    total = sum(samples) or 1
    return tuple(n * c / total for n, c in zip(samples, clips, strict=True))


def sum_into(out: Vector, parts: Sequence[Vector], weights: Sequence[float], initial: Vector | None = None) -> None:
    """Write the weighted sum of the vectors `parts` to `out`, starting from `initial` if it is given.

    The parts are added in the given order, in cache-sized blocks. Each product and sum is rounded to float32
    separately, so the result has the same bits on every machine, even if the sum is split across calls.
    """
    weighted = [(part, DTYPE.type(weight)) for part, weight in zip(parts, weights, strict=True) if weight]
    scratch = np.empty(min(BLOCK, len(out)), DTYPE)
    for at in range(0, len(out), BLOCK):
        block = out[at : at + BLOCK]
        rest = weighted
        if initial is not None:
            block[:] = initial[at : at + BLOCK]
        elif weighted:
            (first, weight), *rest = weighted
            np.multiply(first[at : at + BLOCK], weight, out=block)
        else:
            # -0.0 is the additive identity: it also preserves the sign of a zero.
            block[:] = -0.0
        product = scratch[: len(block)]
        for part, weight in rest:
            np.multiply(part[at : at + BLOCK], weight, out=product)
            np.add(block, product, out=block)


def clip_factors(
    norms: Sequence[float], samples: Sequence[int], slack: float, max_norm: float = 0.0
) -> tuple[float, ...]:
    """Return the factor, at most 1, by which each member's gradient is scaled down, so that no liar dominates a step.

    A gradient is limited to `slack` times the norm that the others' gradients suggest for its batch size.

    Args:
        norms: The signed L2 norm of each gradient.
        samples: The size of each local batch.
        slack: The factor by which a gradient's norm may exceed the expected norm; 0 disables clipping.
        max_norm: The norm to which the optimizer clips the averaged gradient, or 0 if it does not. It takes the place
            of the others' norms if there are too few to compare.
    """
    counted = [(norm, count) for norm, count in zip(norms, samples, strict=True) if count]
    # A lone contribution is the result, so the optimizer bounds it.
    if slack <= 0 or len(counted) <= 1:
        return (1.0,) * len(norms)

    # A gradient is a signal plus noise that falls with the square root of the batch size. Either may dominate.
    if _are_comparable(samples):
        signal = _upper_quartile([norm for norm, _ in counted])
        noise = _upper_quartile([norm * math.sqrt(count) for norm, count in counted])
    else:
        signal = max_norm or math.inf
        noise = signal * math.sqrt(sum(samples))

    radii = (slack * max(signal, noise / math.sqrt(count or 1)) for count in samples)
    return tuple(1.0 if norm <= radius else radius / norm for norm, radius in zip(norms, radii, strict=True))


def _are_comparable(samples: Sequence[int]) -> bool:
    """Return whether local batches of these sizes may bound each other, which takes at least MIN_COMPARED.

    If one or two trainers have most samples, a few easy ones and one liar could scale the rest down to nothing.
    """
    largest, second, *_ = sorted(samples, reverse=True)
    total = sum(samples)
    return largest <= total / 2 and largest + second <= 3 * total / 4


def _upper_quartile(values: Sequence[float]) -> float:
    """Return the largest of three or more values after dropping the top quarter, and at least one.

    One liar cannot move it outside the others' range. Nor could it move the median, but in small batches the long
    gradients are those with a rare group's samples, and clipping near the median trains that group worse.
    """
    dropped = max(1, len(values) // 4)
    return sorted(values, reverse=True)[dropped]
