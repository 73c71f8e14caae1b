"""Remember which trainers have computed each sample, and so have probably kept its frozen layers' results.

The table follows from the job's committed steps, and not from what trainers say. Nobody can therefore claim a cache in
order to be given cheaper samples. It only influences who computes which sample, so members need not agree on it: one
that has joined late knows less, and plans slower steps if it becomes the leader.
"""

from collections.abc import Sequence

import numpy as np

from hydra_node.batching.arrays import BoolArray
from hydra_node.compute.data.sampler import Indices

_MAX_PEERS = 64  # the bits of a sample's entry


class SampleHolders:
    """The trainers that have computed each of a job's `samples`, among the 64 that have computed anything last."""

    def __init__(self, samples: int) -> None:
        self._masks = np.zeros(samples, np.uint64)
        self._bits: dict[str, np.uint64] = {}  # the peer that was seen longest ago comes first

    def add(self, peer: str, indices: Indices) -> None:
        """Note that `peer` has computed the samples at `indices` of the training split."""
        bit = self._bits.pop(peer, None)
        if bit is None and len(self._bits) < _MAX_PEERS:
            bit = np.uint64(1 << len(self._bits))
        elif bit is None:
            bit = self._bits.pop(next(iter(self._bits)))
            self._masks &= ~bit
        self._bits[peer] = bit
        self._masks[indices] |= bit

    def have(self, peers: Sequence[str], indices: Indices) -> BoolArray:
        """Return whether each of the `peers` has computed each sample at `indices`, with the shape (samples, peers)."""
        bits = np.array([self._bits.get(peer, 0) for peer in peers], np.uint64)
        held: BoolArray = (self._masks[indices, None] & bits) != 0
        return held
