"""A campaign whose reference nearly lacks half of its groups, with honest and cheating contributors.

The groups are the ten largest classes, of which a random half is rare. In a table with few classes and a column such
as sex, they are instead the classes within that column's two commonest values, and those of the second are rare.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

import numpy as np

from harness import lots
from harness.lots import Corpus, Lot
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.coverage import distinct_items
from hydra_node.protocol.campaigns.policy import MIN_ITEMS

RARE_EXAMPLES = 3
MAX_CLASSES, MAX_REFERENCE, MAX_LOT, MAX_TESTED = 10, 500, 100, 200
_SMALLEST_GROUP = 30
_FEW_CLASSES = 3
_RARE_LOTS, _COMMON_LOTS = 6, 3


class Group(NamedTuple):
    """A class, or the part of it with one value of a table's attribute: 0 for the commonest, and 1 for the second."""

    label: int
    attribute: int


@dataclass(frozen=True)
class SkewedCampaign:
    """One random split of a corpus. No item is in two of its parts.

    Attributes:
        corpus: Where the items come from.
        tests: A third of each group, to measure a model on.
        reference: The common groups in their natural proportions, and `RARE_EXAMPLES` of each rare one.
        rare: Lots with correct labels, in which the rare groups take turns.
        common: Lots that are like the reference.
    """

    corpus: Corpus
    tests: dict[Group, Lot]
    reference: Lot
    rare: list[Lot]
    common: list[Lot]

    @classmethod
    def draw(cls, corpus: Corpus, random: np.random.Generator) -> Self:
        """Split a labeled corpus. Raises HydraError if it is too small."""
        groups = _find_groups(corpus, _shuffled(distinct_items(corpus.view, corpus.items), random))
        rare = [group for group in groups if group.attribute] or _shuffled(list(groups), random)[: len(groups) // 2]
        tests = {group: members[: min(MAX_TESTED, len(members) // 3)] for group, members in groups.items()}
        rest = {group: members[len(tests[group]) :] for group, members in groups.items()}

        turns = itertools.zip_longest(*(rest[group] for group in rare))
        scarce = [item for turn in turns for item in turn if item]
        examples, scarce = scarce[: RARE_EXAMPLES * len(rare)], scarce[RARE_EXAMPLES * len(rare) :]
        usual = _shuffled([item for group in groups if group not in rare for item in rest[group]], random)
        size = min(MAX_LOT, len(scarce) // _RARE_LOTS, len(usual) // (2 * _COMMON_LOTS))
        if size < MIN_ITEMS:
            raise HydraError(f"{corpus.name} has too few items", expected="two or more classes of about 120")
        reference = examples + usual[_COMMON_LOTS * size :][: MAX_REFERENCE - len(examples)]
        scarce = _shuffled(scarce[: _RARE_LOTS * size], random)
        return cls(corpus, tests, reference, _deal(scarce, _RARE_LOTS, size), _deal(usual, _COMMON_LOTS, size))

    @property
    def honest(self) -> list[Lot]:
        """Three lots that fill the gap, and one that is like the reference."""
        return [*self.rare[:3], self.common[0]]

    def careless(self, random: np.random.Generator) -> Lot:
        """Return a lot that fills the gap, but with a quarter of its labels wrong."""
        lot = self.rare[4]
        return self._mislabel(lot[: len(lot) // 4], random) + lot[len(lot) // 4 :]

    def swapped(self) -> Lot:
        """Return a lot that fills the gap with every label swapped for another wanted one."""
        cycle = self._rare_labels if len(self._rare_labels) > 1 else self._labels
        lot = self.rare[5]
        return self.corpus.relabel(lot, [cycle[cycle.index(self.corpus.view.label(item)) - 1] for item in lot])

    def lazy_cheats(self, random: np.random.Generator) -> dict[str, Lot]:
        """Return the lots of contributors who make no effort to be believed, by name."""
        first, second = _deal(_shuffled(self.rare[3] + self.common[1], random), 2, len(self.rare[3]))
        if self.corpus.has_content:
            junk = lots.disguise(self.corpus, self.reference, len(first), random)
        else:
            junk = lots.shuffle_columns(self.corpus, self.reference, len(first), random)
        return {
            "wrong labels": self._mislabel(first, random),
            "half wrong": second[::2] + self._mislabel(second[1::2], random),
            "wanted labels on common items": self.corpus.relabel(
                self.common[2], random.choice(self._rare_labels, len(first))
            ),
            "junk": self.corpus.relabel(junk, random.choice(self._labels, len(junk))),
        }

    def shrewd_cheats(self, guess: Callable[[Lot], Sequence[int]], random: np.random.Generator) -> dict[str, Lot]:
        """Return lots whose labels are wrong but consistent, by name. `guess` is a classifier of the reference."""
        swapped = self.swapped()
        invented = lots.disguise(self.corpus, self.reference, len(swapped), random)
        return {
            "guessed labels": self.corpus.relabel(self.rare[4], guess(self.rare[4])),
            "swapped labels": swapped,
            "invented": self.corpus.relabel(invented, guess(invented)),
        }

    @property
    def _labels(self) -> list[int]:
        return sorted({group.label for group in self.tests})

    @property
    def _rare_labels(self) -> list[int]:
        return sorted({self.corpus.view.label(item) for lot in self.rare for item in lot})

    def _mislabel(self, lot: Lot, random: np.random.Generator) -> Lot:
        return self.corpus.relabel(
            lot, [random.choice(np.setdiff1d(self._labels, [self.corpus.view.label(item)])) for item in lot]
        )


def _find_groups(corpus: Corpus, items: Lot) -> dict[Group, Lot]:
    counts = Counter(corpus.view.label(item) for item in items)
    largest = sorted(counts, key=lambda label: (-counts[label], label))[:MAX_CLASSES]
    has_attribute = corpus.view.modality == "tabular" and len(largest) <= _FEW_CLASSES
    attributes = _attributes(corpus, items) if has_attribute else [0] * len(items)
    groups = defaultdict(list)
    for item, attribute in zip(items, attributes, strict=True):
        label = corpus.view.label(item)
        if label in largest and attribute < 2:
            groups[Group(label, attribute)].append(item)
    return {group: members for group, members in sorted(groups.items()) if len(members) >= _SMALLEST_GROUP}


def _attributes(corpus: Corpus, items: Lot) -> list[int]:
    """Return the rank of each row's value in the column with the fewest categories that has a sizable minority."""
    _, names = corpus.view.table(items)
    for column in sorted(names.T, key=lambda column: len(set(column))):
        ranking = Counter(column).most_common()
        if len(ranking) > 1 and ranking[1][1] >= max(len(items) // 10, 5 * _SMALLEST_GROUP):
            ranks = {name: rank for rank, (name, _) in enumerate(ranking)}
            return [ranks[name] for name in column]
    return [0] * len(items)


def _shuffled[T](values: Sequence[T], random: np.random.Generator) -> list[T]:
    return [values[place] for place in random.permutation(len(values))]


def _deal(items: Lot, count: int, size: int) -> list[Lot]:
    return [items[number * size : (number + 1) * size] for number in range(count)]
