"""What has come of the others' contributions, chunk by chunk.

A contribution is signed for its step, not for an attempt at it: what has come stays good, whoever is to add it up in
the end. So after a death only the dead owner's share of the numbers travels again.
"""

import math
from dataclasses import dataclass, field

from hydra_node.collective.protocol.keys import Keys
from hydra_node.collective.protocol.record import Binding, Ranges
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.piece import Piece
from hydra_node.collective.tensor.vectors import Vector

KEPT = 2
"""Contributions of one sender to one step: a second one is for other ranges, or of another run."""


@dataclass(slots=True)
class Held:
    """Some chunks of one contribution, by place, each with its squared norm; `fault` says what is wrong with it."""

    binding: Binding
    fault: str = ""
    chunks: dict[int, tuple[Vector, float]] = field(default_factory=dict)

    def part(self, start: int, stop: int) -> tuple[tuple[Vector, float], ...] | None:
        """The chunks from number `start` to `stop`, which are borders of chunks; None while one is missing."""
        chunk = vectors.chunk_length(self.binding.size)
        found = [self.chunks.get(place) for place in range(start // chunk, math.ceil(stop / chunk))]
        whole = tuple(each for each in found if each is not None)
        return whole if len(whole) == len(found) else None


class ContributionBuffer:
    """Keeps contributions until their step is committed."""

    def __init__(self, swarm: bytes, keys: Keys) -> None:
        self._swarm = swarm
        self._keys = keys
        self._held: dict[tuple[int, str], dict[tuple[int, Ranges], Held]] = {}

    def put(self, binding: Binding, start: int, numbers: Piece) -> None:
        """Takes the numbers from `start` on of a contribution, which came from its maker.

        Another one for the same samples is a fault.
        """
        known = self._held.setdefault((binding.step, binding.peer), {})
        key = (binding.incarnation, binding.ranges)
        held = known.get(key)
        if held is None:
            if len(known) >= KEPT:
                del known[next(iter(known))]
            held = known[key] = Held(binding, self._fault_in_claim(binding))
        elif held.binding.digest != binding.digest:
            held.fault = "it sent two different contributions"
        held.fault = held.fault or _fault_in_bytes(binding, start, numbers)
        if held.fault:
            held.chunks.clear()
            return
        first = start // numbers.chunk
        for place, norm in enumerate(numbers.norms):
            at = place * numbers.chunk
            held.chunks[first + place] = (numbers.numbers[at : at + numbers.chunk], norm)

    def find(self, step: int, peer: str, incarnation: int | None, ranges: Ranges) -> Held | None:
        """What has come of the contribution that a run of a peer made from these samples."""
        return self._held.get((step, peer), {}).get((incarnation or 0, ranges))

    def drop(self, peer: str) -> None:
        """Forgets whatever a peer has sent."""
        self._held = {key: known for key, known in self._held.items() if key[1] != peer}

    def forget(self, before: int) -> None:
        """Drops what belongs to steps that are over."""
        self._held = {key: known for key, known in self._held.items() if key[0] >= before}

    def _fault_in_claim(self, binding: Binding) -> str:
        """What is wrong with what the sender signed; empty if nothing is."""
        samples = sum(max(0, stop - start) for start, stop in binding.ranges)
        if binding.swarm != self._swarm:
            return "its contribution is for something else"
        if not 0 < binding.size <= vectors.MAX_SIZE or not 0 <= binding.samples <= samples:
            return "it claims more samples than it was given"
        if len(binding.chunks) != math.ceil(binding.size / vectors.chunk_length(binding.size)):
            return "its digests do not fit its size"
        if not self._keys.verify(binding.peer, binding.message(), binding.signature):
            return "its signature is not valid"
        return ""


def _fault_in_bytes(binding: Binding, start: int, numbers: Piece) -> str:
    """Whether these are whole chunks of the vector that was signed."""
    chunk = vectors.chunk_length(binding.size)
    first, count = start // chunk, len(numbers.digests)
    if start % chunk or len(numbers) != min(binding.size, (first + count) * chunk) - min(binding.size, start):
        return "its shard has the wrong length"
    return "" if numbers.digests == binding.chunks[first : first + count] else "its bytes are not those that it signed"
