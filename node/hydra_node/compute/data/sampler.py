"""The shuffled order in which a job trains on its samples, computed on demand and identical on every machine.

A *position* counts samples from the start of training, across epochs. Trainers are assigned ranges of positions, and
each looks up its own samples without shuffling the whole dataset.
"""

import hashlib
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from hydra_node.errors import HydraError

_ROUNDS = 8
_MAX_TABULATED = 2**14
"""The most samples whose whole order is computed at once. A few positions take about as long as thousands."""

Indices = npt.NDArray[np.int64]
Words = npt.NDArray[np.uint64]


class InvalidPositionError(HydraError):
    """A `Sampler` was given a dataset size, a seed or a range of positions that is out of range."""


class Sampler:
    """An infinite, seekable sequence of sample indices, reshuffled every epoch, in bounded memory.

    Each epoch's permutation is an 8-round Feistel network over the smallest even bit width that holds `size`, with
    cycle walking (Black and Rogaway, Ciphers with Arbitrary Finite Domains, 2002), keyed by SHA-256 of seed and epoch.

    Args:
        seed: Shuffling seed in [0, 2**63).
        size: Dataset length in [1, 2**48]. Position p belongs to epoch `p // size`.

    Raises:
        InvalidPositionError: An argument is out of range.
    """

    def __init__(self, seed: int, size: int) -> None:
        if not (0 < size <= 2**48 and 0 <= seed < 2**63):
            raise InvalidPositionError(f"invalid size {size} or seed {seed}", expected="size 1..2^48, seed 0..2^63-1")
        self.seed = seed
        self.size = size
        self._half = np.uint64(max(1, ((size - 1).bit_length() + 1) // 2))
        self._mask = np.uint64((1 << int(self._half)) - 1)

    def indices(self, start: int, stop: int) -> Indices:
        """Return the dataset indices of the samples at the positions [start, stop) of the training order.

        The range may span epochs. Raises InvalidPositionError if it is negative or reversed.
        """
        if not 0 <= start <= stop:
            raise InvalidPositionError(f"invalid sampler range [{start}, {stop})", expected="0 <= start <= stop")
        parts = []
        for epoch in range(start // self.size, max(stop - 1, start) // self.size + 1):
            first = epoch * self.size
            offsets = np.arange(max(start, first) - first, min(stop, first + self.size) - first, dtype=np.uint64)
            parts.append(self._permute(epoch, offsets))
        return np.concatenate(parts).astype(np.int64)

    def at(self, positions: Indices) -> Indices:
        """Return the dataset indices of the samples at arbitrary `positions` of the training order."""
        epochs, offsets = np.divmod(positions, self.size)
        indices = np.zeros(len(positions), np.int64)
        for epoch in np.unique(epochs).tolist():
            indices[epochs == epoch] = self._permute(epoch, offsets[epochs == epoch].astype(np.uint64))
        return indices

    def permute(self, offsets: Indices) -> Indices:
        """Return the dataset indices of the samples at arbitrary positions (`offsets`) within the first epoch."""
        return self._permute(0, offsets.astype(np.uint64)).astype(np.int64)

    def keys(self, start: int, stop: int) -> Words:
        """Return a uint64 RNG key for each position in [start, stop), which seeds that sample's dropout masks."""
        seed = hashlib.sha256(f"hydra-sample:{self.seed}:{self.size}".encode()).digest()
        return _mix(np.arange(start, stop, dtype=np.uint64) ^ np.uint64(int.from_bytes(seed[:8], "big")))

    def _permute(self, epoch: int, offsets: Words) -> Words:
        if self.size <= _MAX_TABULATED:
            return _whole_epoch(self.seed, self.size, epoch)[offsets]
        return self._walk(epoch, offsets)

    def _walk(self, epoch: int, offsets: Words) -> Words:
        keys = self._round_keys(epoch)
        values = self._encipher(offsets, keys)
        # The cipher permutes a range of up to four times `size`. Enciphering a value again until it falls within `size`
        # keeps the mapping a permutation, which taking a remainder would not.
        while (outside := values >= self.size).any():
            values[outside] = self._encipher(values[outside], keys)
        return values

    def _encipher(self, values: Words, keys: list[np.uint64]) -> Words:
        left: Words = values >> self._half
        right: Words = values & self._mask
        for key in keys:
            left, right = right, left ^ (_mix(right ^ key) & self._mask)
        return (left << self._half) | right

    def _round_keys(self, epoch: int) -> list[np.uint64]:
        seed = f"hydra-order:{self.seed}:{self.size}:{epoch}:".encode()
        return [
            np.uint64(int.from_bytes(hashlib.sha256(seed + bytes([number])).digest()[:8], "big"))
            for number in range(_ROUNDS)
        ]


@lru_cache(maxsize=8)
def _whole_epoch(seed: int, size: int, epoch: int) -> Words:
    return Sampler(seed, size)._walk(epoch, np.arange(size, dtype=np.uint64))


def _mix(words: Words) -> Words:
    """Apply the SplitMix64 finalizer (Steele, Lea and Flood 2014), modulo 2^64."""
    words = words + np.uint64(0x9E3779B97F4A7C15)
    words = (words ^ (words >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ (words >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return words ^ (words >> np.uint64(31))
