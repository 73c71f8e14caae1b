"""`Case`, one thing that a user waits for."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from benchmarks.breadth_cases.workspace import Workspace

Commands = Mapping[str, Sequence]
"""The arguments of Python for each contender."""


@dataclass(frozen=True)
class Case:
    """One feature through one interface.

    Attributes:
        name: What the command line calls it.
        prepare: Makes an input of the given size, and returns the commands. Its docstring says what they do.
        usual: The size of the usual input, or 0 if the case has none.
        unit: What that size counts.
        max_seconds: The target for the CPU time with the usual input.
        max_ratio: The target for the CPU time with the large input, relative to the baseline.
        counts_host: Whether the host's CPU time during the command counts too.
    """

    name: str
    prepare: Callable[[Workspace, int], Commands]
    usual: int = 0
    unit: str = "rows"
    max_seconds: float = math.inf
    max_ratio: float = math.inf
    counts_host: bool = False

    def label(self, size: int) -> str:
        """Return the case's name in the results, for an input of this size."""
        return f"{self.name}, {size:,} {self.unit}" if size else self.name
