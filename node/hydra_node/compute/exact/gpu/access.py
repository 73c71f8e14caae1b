"""Strided maps from the positions of a kernel to the elements of a tensor, and their composition.

A kernel counts its positions from 0. If it reads a node through one map, and that node reads its operand through a
view, then the kernel can often read the operand through a single map. It then computes the node's elements where it
needs them, and the node never has to be in memory.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple, Self

from hydra_node.compute.exact.graph import MAX_RANK, View, merge_axes

Run = tuple[int, int]
"""The length of an axis, and its stride in elements."""


class Access(NamedTuple):
    """Maps a position to an element: `offset`, plus each digit of the position times the stride of its run.

    The lengths of the `runs` are the radices of those digits, outermost first. Create an access with `of`, so that
    equal maps compare equal.
    """

    offset: int
    runs: tuple[Run, ...]

    @classmethod
    def of(cls, offset: int, axes: Iterable[Run]) -> Self:
        """Return the access that walks along `axes` in row-major order, starting at the element `offset`."""
        return cls(offset, tuple(merge_axes(axes)))

    @classmethod
    def of_view(cls, view: View) -> Self:
        """Return the access that visits the elements of a graph's view in order."""
        return cls(view.offset, tuple(view.runs()))

    @classmethod
    def in_order(cls, size: int) -> Self:
        """Return the access that maps each of `size` positions to the element with the same number."""
        return cls(0, ((size, 1),))

    @property
    def size(self) -> int:
        """The number of positions."""
        return math.prod(length for length, _ in self.runs)

    @property
    def distinct(self) -> int:
        """The number of positions without those that only repeat an element, as in broadcasting."""
        return math.prod(length for length, stride in self.runs if stride)

    def covers(self, size: int) -> bool:
        """Return whether the access visits each of the first `size` elements exactly once, in any order."""
        reached = 1
        for length, stride in sorted(self.runs, key=lambda run: run[1]):
            if stride != reached:
                return False
            reached *= length
        return self.offset == 0 and reached == size

    def then(self, outer: Access) -> Access | None:
        """Return the access that applies `outer` to this access's result, or None if MAX_RANK runs cannot do that."""
        if len(outer.runs) == 1:
            ((_, factor),) = outer.runs
            scaled = ((length, stride * factor) for length, stride in self.runs)
            return Access.of(outer.offset + self.offset * factor, scaled)

        lengths, strides = zip(*reversed(outer.runs), strict=True)
        units = [math.prod(lengths[:digit]) for digit in range(len(lengths))]
        # The sum of strides is right only if no digit of `outer` ever carries into the next.
        highest = [self.offset // unit % length for unit, length in zip(units, lengths, strict=True)]
        offset = outer.offset + sum(digit * stride for digit, stride in zip(highest, strides, strict=True))
        axes: list[Run] = []
        for length, stride in reversed(self.runs):
            if stride == 0:
                axes.append((length, 0))
                continue
            remaining, distance = length, stride
            while remaining > 1:
                digit = sum(unit <= distance for unit in units) - 1
                step = distance // units[digit]
                taken = min(remaining, -(-lengths[digit] // step))
                highest[digit] += (taken - 1) * step
                if distance % units[digit] or taken == 1 or remaining % taken or highest[digit] >= lengths[digit]:
                    return None
                axes.append((taken, step * strides[digit]))
                remaining //= taken
                distance *= taken
        composed = Access.of(offset, reversed(axes))
        return composed if len(composed.runs) <= MAX_RANK else None
