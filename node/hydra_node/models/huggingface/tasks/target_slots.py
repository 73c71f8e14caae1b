"""Compute logits only for as many tokens as a sample has targets, although a graph's shapes are fixed.

The output layer is a third of a small language model's work, and a prompt needs no logits. In speech, the whole decoder
runs once for each target. But a sample's length alone selects its bucket, and with that its graph. So the graph of a
bucket gets a number of *slots* for targets in proportion to its length, and the rare sample that has more targets than
its length provides for is padded until it falls into a bucket with enough.
"""

import math
from collections import Counter
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_node.datasets.columns import Row
from hydra_node.models.draft import IGNORE_INDEX

MIN_SLOTS = 8
"""Fewer slots would save no time."""


@dataclass(frozen=True)
class TargetSlots:
    """How many targets fit into a sample of each length.

    Attributes:
        rate: The slots for each unit of length.
        longest: The length of the job's longest sample. No sample is padded beyond it, so it has room for any targets.
        most: The most targets that a sample of the job has.
    """

    rate: float
    longest: int
    most: int

    @classmethod
    def choose(cls, sizes: Counter[tuple[int, int]], slot_cost: float) -> Self:
        """Return the slots with which a job's samples take the least work.

        Args:
            sizes: How many samples have each result of `measure`.
            slot_cost: The work for one slot, relative to the other work for one unit of length.
        """
        lengths, targets = np.array(list(sizes)).T
        counts = np.array(list(sizes.values()))
        longest, most = int(lengths.max()), int(targets.max())

        def work(rate: float) -> float:
            padded = np.clip(targets / rate, lengths, longest)
            slots = np.where(padded < longest, np.minimum(rate * padded, most), most)
            return float(counts @ (padded + slot_cost * slots))

        rates = [percent / 100 for percent in range(100, 0, -1)]
        return cls(min(rates, key=work), longest, most)

    def count(self, length: int) -> int:
        """Return the number of slots in a micro-batch whose samples are padded to `length`."""
        if length >= self.longest:
            return self.most
        return min(length, self.most, max(MIN_SLOTS, math.ceil(self.rate * length)))

    def pad(self, sample: Row) -> Row:
        """Return a sample whose `label` is long enough to select a bucket with a slot for each of its targets."""
        _, targets = measure(sample)
        needed = min(self.longest, math.ceil(targets / self.rate)) if targets > MIN_SLOTS else 0
        padding = max(0, needed - len(sample["label"]))
        return sample | {"label": [*sample["label"], *[IGNORE_INDEX] * padding]}


def measure(sample: Row) -> tuple[int, int]:
    """Return the length of a sample with the fields `input` and `label`, and the number of its targets."""
    labels = sample["label"]
    return max(len(sample["input"]), len(labels)), len(labels) - list(labels).count(IGNORE_INDEX)
