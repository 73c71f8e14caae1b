"""Buffer of contribution chunks received from other members.

Contributions are signed per step, not per attempt, so chunks stay valid across resharding. After a crash only the
failed owner's shard is retransmitted.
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
"""The most contributions kept per sender and step. A second one has other ranges or another incarnation."""


@dataclass(slots=True)
class BufferedContribution:
    """Received chunks of a contribution and their squared norms, by index; `fault` is the reason to reject it."""

    commitment: Commitment
    fault: str = ""
    chunks: dict[int, tuple[Vector, float]] = field(default_factory=dict)

    def part(self, start: int, stop: int) -> tuple[tuple[Vector, float], ...] | None:
        """Return the chunks between the boundaries `start` and `stop`, or None if any is missing."""
        chunk = vectors.chunk_length(self.commitment.size)
        found = [self.chunks.get(index) for index in range(start // chunk, math.ceil(stop / chunk))]
        whole = tuple(each for each in found if each is not None)
        return whole if len(whole) == len(found) else None

    def piece(self, start: int, stop: int) -> VectorSlice:
        """Return a copy of the elements between two chunk boundaries, which must all have arrived."""
        chunk = vectors.chunk_length(self.commitment.size)
        chunks = self.part(start, stop) or ()
        values = np.concatenate([EMPTY_SLICE.values, *(each for each, _ in chunks)])
        digests = self.commitment.chunks[start // chunk :][: len(chunks)]
        return VectorSlice(values, chunk, digests, tuple(norm for _, norm in chunks))


class ContributionBuffer:
    """Holds contributions until their step is committed."""

    def __init__(self, swarm: bytes, keys: SigningKeys) -> None:
        self._swarm = swarm
        self._keys = keys
        self._buffered: dict[tuple[int, str], dict[tuple[int, Ranges], BufferedContribution]] = {}

    def put(self, commitment: Commitment, start: int, values: VectorSlice) -> None:
        """Store a slice received from its contributor. A different contribution for the same samples is a fault."""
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
            buffered.chunks.clear()
            return
        first = start // values.chunk
        for index, norm in enumerate(values.norms):
            at = index * values.chunk
            buffered.chunks[first + index] = (values.values[at : at + values.chunk], norm)

    def find(self, step: int, peer: str, incarnation: int | None, ranges: Ranges) -> BufferedContribution | None:
        return self._buffered.get((step, peer), {}).get((incarnation or 0, ranges))

    def drop(self, peer: str) -> None:
        self._buffered = {key: known for key, known in self._buffered.items() if key[1] != peer}

    def prune(self, before: int) -> None:
        """Drop contributions to steps earlier than `before`."""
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
