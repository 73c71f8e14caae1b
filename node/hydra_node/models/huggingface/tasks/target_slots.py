"""Save work in models that write text, by computing logits only for the tokens that count toward the loss (*targets*).

The output layer is a third of a small language model's work, and a prompt needs no logits. In speech, the whole decoder
runs once for each target. But a traced graph has fixed shapes, so it cannot adapt to each sample's number of targets. A
job has one graph for each of a few padded lengths, and a sample's length alone selects its graph.

Each graph therefore has room for a fixed number of targets, its *slots*, in proportion to its length. The rare sample
that has more targets is padded until its length selects a graph with enough slots.
"""

import math
from collections import Counter
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_node.datasets.columns import Row
from hydra_node.models.draft import IGNORE_INDEX

MIN_SLOTS = 8
"""Logits are computed for at least this many tokens of each sample, if it has as many. Fewer would be no faster."""


@dataclass(frozen=True)
class TargetSlots:
    """Limits the tokens for which a text-generating model computes logits, in proportion to the length of its input.

    A *target* is a token that counts toward the loss, and a *slot* is room for one target in a graph of fixed shape.

    Attributes:
        rate: The number of slots for each input token, or in speech for each position of the encoder.
        longest: The length of the job's longest sample. No sample is padded beyond it, so it has room for any targets.
        most: The most targets that a sample of the job has.
    """

    rate: float
    longest: int
    most: int

    @classmethod
    def choose(cls, sizes: Counter[tuple[int, int]], slot_cost: float) -> Self:
        """Choose the number of predicted tokens per input token with which a job's samples take the least work.

        A lower rate computes fewer logits, but more samples must then be padded to have room for their targets.

        Args:
            sizes: The number of samples for each pair of a length and a number of targets; see `measure`.
            slot_cost: The work of predicting one token, relative to the other work for one unit of length.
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
        """Return for how many tokens of each sample logits are computed in a micro-batch padded to `length`."""
        if length >= self.longest:
            return self.most
        return min(length, self.most, max(MIN_SLOTS, math.ceil(self.rate * length)))

    def pad(self, sample: Row) -> Row:
        """Pad a sample's "label" so that its micro-batch has room for all the tokens that it must predict."""
        _, targets = measure(sample)
        needed = min(self.longest, math.ceil(targets / self.rate)) if targets > MIN_SLOTS else 0
        padding = max(0, needed - len(sample["label"]))
        return sample | {"label": [*sample["label"], *[IGNORE_INDEX] * padding]}


def measure(sample: Row) -> tuple[int, int]:
    """Return a tokenized sample's length, and its number of targets, which are the labels that count toward the loss.

    The length is that of the longer of its fields "input" and "label".
    """
    labels = sample["label"]
    return max(len(sample["input"]), len(labels)), len(labels) - list(labels).count(IGNORE_INDEX)
