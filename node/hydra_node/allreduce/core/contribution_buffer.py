"""Stores and checks the slices of other members' gradients as they arrive.

A gradient is signed for a step and not for one attempt at it, so its chunks stay valid when a retry assigns the slices
differently. After a crash, only the slice of the failed member is sent again.
"""

import math
from dataclasses import dataclass, field

import numpy as np

from hydra_node.allreduce.core.commit_proof import SigningKeys
from hydra_node.allreduce.core.record import Commitment, Ranges, count_samples
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import EMPTY_SLICE, VectorSlice
from hydra_node.allreduce.tensor.vectors import Vector

MAX_PER_SENDER = 2
"""The most gradients that are buffered per sender and step. A further one replaces the oldest.

An honest member sends a second gradient in a step if it was assigned other samples, or if it has restarted.
"""


@dataclass(slots=True)
class BufferedContribution:
    """The chunks of one member's gradient that have arrived so far.

    Attributes:
        commitment: The signed description of the whole gradient.
        fault: Why the gradient must be rejected, or an empty string.
        chunks: The values and the squared norm of each received chunk, by its index.
    """

    commitment: Commitment
    fault: str = ""
    chunks: dict[int, tuple[Vector, float]] = field(default_factory=dict)

    def part(self, start: int, stop: int) -> tuple[tuple[Vector, float], ...] | None:
        """Return the chunks from element `start` to `stop`, each with its squared norm, or None if any is missing.

        Both limits must be chunk boundaries.
        """
        chunk = vectors.chunk_length(self.commitment.size)
        found = [self.chunks.get(index) for index in range(start // chunk, math.ceil(stop / chunk))]
        whole = tuple(each for each in found if each is not None)
        return whole if len(whole) == len(found) else None

    def piece(self, start: int, stop: int) -> VectorSlice:
        """Return a contiguous copy of the gradient's elements between two chunk boundaries. All must have arrived."""
        chunk = vectors.chunk_length(self.commitment.size)
        chunks = self.part(start, stop) or ()
        values = np.concatenate([EMPTY_SLICE.values, *(each for each, _ in chunks)])
        digests = self.commitment.chunks[start // chunk :][: len(chunks)]
        return VectorSlice(values, chunk, digests, tuple(norm for _, norm in chunks))


class ContributionBuffer:
    """Checks the received slices of other members' gradients, and holds them until their step is committed."""

    def __init__(self, swarm: bytes, keys: SigningKeys) -> None:
        self._swarm = swarm
        self._keys = keys
        self._buffered: dict[tuple[int, str], dict[tuple[int, Ranges], BufferedContribution]] = {}

    def put(self, commitment: Commitment, start: int, values: VectorSlice) -> None:
        """Store a slice of the gradient that `commitment` describes, beginning at the element `start`.

        An invalid slice, or a second gradient for the same samples, marks the gradient as faulty.
        """
        known = self._buffered.setdefault((commitment.step, commitment.peer), {})
        key = (commitment.incarnation, commitment.ranges)
        buffered = known.get(key)
        if buffered is None:
            if len(known) >= MAX_PER_SENDER:
                del known[next(iter(known))]
            buffered = known[key] = BufferedContribution(commitment, self._check_commitment(commitment))
        elif buffered.commitment.digest != commitment.digest:
            buffered.fault = "equivocation: two different contributions"
        buffered.fault = buffered.fault or _check_shard(commitment, start, values)
        if buffered.fault:
            # A faulty contribution is never summed, so only its fault is kept.
            buffered.chunks.clear()
            return
        first = start // values.chunk
        for index, norm in enumerate(values.norms):
            at = index * values.chunk
            buffered.chunks[first + index] = (values.values[at : at + values.chunk], norm)

    def find(self, step: int, peer: str, incarnation: int | None, ranges: Ranges) -> BufferedContribution | None:
        """Return what has arrived of `peer`'s gradient for the sample `ranges` in `step`, or None if nothing has."""
        return self._buffered.get((step, peer), {}).get((incarnation or 0, ranges))

    def drop(self, peer: str) -> None:
        """Discard all gradients that `peer` has sent."""
        self._buffered = {key: known for key, known in self._buffered.items() if key[1] != peer}

    def prune(self, before: int) -> None:
        """Discard the gradients for all steps earlier than `before`."""
        self._buffered = {key: known for key, known in self._buffered.items() if key[0] >= before}

    def _check_commitment(self, commitment: Commitment) -> str:
        """Return why the commitment is invalid, or an empty string."""
        samples = count_samples(commitment.ranges)
        if commitment.swarm != self._swarm:
            return "contribution is for a different swarm"
        if not 0 < commitment.size <= vectors.MAX_SIZE or not 0 <= commitment.samples <= samples:
            return "invalid vector size or more samples than assigned"
        if len(commitment.chunks) != math.ceil(commitment.size / vectors.chunk_length(commitment.size)):
            return "chunk count does not match the vector size"
        if not self._keys.verify(commitment.peer, commitment.message(), commitment.signature):
            return "invalid signature"
        return ""


def _check_shard(commitment: Commitment, start: int, values: VectorSlice) -> str:
    """Return why `values` are not whole chunks of the signed vector, or an empty string."""
    chunk = vectors.chunk_length(commitment.size)
    first, count = start // chunk, len(values.digests)
    if start % chunk or len(values) != min(commitment.size, (first + count) * chunk) - min(commitment.size, start):
        return "shard has the wrong length"
    signed = commitment.chunks[first : first + count]
    return "" if values.digests == signed else "shard does not match the signed digests"
