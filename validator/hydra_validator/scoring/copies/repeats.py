"""Decide which repeated rows of a submission stay in the dataset, because chance explains them.

Many people are 35, married, and work 40 hours, and many write "thank you". Nothing tells the second of them from a copy
of the first, so only the first earns the price. But a dataset without the others would lack just the ordinary people.
So a submission keeps as many repeats as the reference set predicts beside its new rows.

The chance that the next row is new is the share of the reference's rows that occur once (Good 1953). It falls as the
dataset grows, at a pace that follows from the rows that occur twice (Chao and Jost 2012).
"""

import math
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_validator.scoring.flag_rates import rate, select_junk
from hydra_validator.scoring.rows import Mask, Rows, Values

_CHANCE = 2.5  # standard deviations
_LEAST_PAIRS = 0.05  # if fewer equal pairs are expected in the reference, every repeat is a copy
_SPARE_PAIRS = 2  # that a small reference may lack by chance, although its counts have hardly any deviation
_MOST_DOUBT = 0.15  # that is added to the rate of dissent of a reference with few repeats


@dataclass(frozen=True, slots=True)
class Repeats:
    """A model of how often equal table rows or texts occur by chance, so that honest repeats can stay in a dataset.

    Rows are equal if `keys_of` gives them the same key, whatever their labels.

    Attributes:
        counts: How often each row occurs in the reference set and among the rows that were kept so far.
        labels: The labels that each of those rows has had.
        dissent_rate: How often an honest repeat may have another label than its row mostly has.
        reference_size: The number of rows in the reference, with its repeats.
        singles: How many distinct rows occur once in the reference.
        pairs: How many distinct rows occur twice in the reference.
    """

    counts: Counter[bytes]
    labels: defaultdict[bytes, Counter[int]]
    dissent_rate: float
    reference_size: int
    singles: float
    pairs: float

    @classmethod
    def fit(cls, reference: Sequence[tuple[bytes, int]], match_chance: float) -> Self | None:
        """Estimate from a reference set how often rows recur by chance. Returns None if practically none should.

        Args:
            reference: The key from `keys_of` and the label of each row.
            match_chance: The result of `chance_of_match`. It stands in for the repeats that a reference lacks because
                it is small, or because its sponsor has removed them.
        """
        found = Counter(key for key, _ in reference)
        times = math.gcd(*found.values())  # a file that was appended to itself says nothing new
        counts = Counter({key: count // times for key, count in found.items()})
        size = counts.total()
        frequencies = Counter(counts.values())
        singles, pairs = float(frequencies[1]), float(frequencies[2])
        matches = match_chance * (size - 1)  # of one row
        if size / (1 + matches) < singles:
            singles = size / (1 + matches)
            pairs = singles * matches / 2
        if size - singles < 2 * _LEAST_PAIRS:
            return None

        labels: defaultdict[bytes, Counter[int]] = defaultdict(Counter)
        for key, label in reference:
            labels[key][label] += 1
        dissents = [
            _dissents(label, labels[key] - Counter({label: times})) for key, label in reference if counts[key] > 1
        ]
        doubt = min(_MOST_DOUBT, 1 / math.sqrt(1 + len(dissents)))
        return cls(counts, labels, rate(np.array(dissents)) + doubt, size, singles, pairs)

    def select(self, new: Rows, copies: Rows) -> Mask:
        """Return a mask (n,) of a submission's duplicate rows that chance can explain, which therefore stay in the
        dataset.

        Args:
            new: The submission's valid rows that are no duplicates. The more there are, the more duplicates may stay.
            copies: Its `n` duplicate rows, in random order.
        """
        own, keys = set(keys_of(new)), keys_of(copies)
        # A repeat of a rejected row is no better than that row.
        places = [place for place, key in enumerate(keys) if key in self.counts or key in own]
        allowed = self._allowance(len(new), len(places))
        growth = (len(new) + allowed) / self.counts.total()

        # Each row has a limit of its own, or a contributor could spend the whole allowance on one row that it favors.
        occurrences: Counter[bytes] = Counter()
        surprise = {}
        for place in places:
            key = keys[place]
            occurrences[key] += 1
            surprise[place] = occurrences[key] / _at_most(growth * _at_most(self.counts[key]))
        plausible = [place for place in places if surprise[place] <= 1]
        selected = np.zeros(len(copies), np.bool_)
        selected[sorted(plausible, key=surprise.__getitem__)[:allowed]] = True
        return selected

    def find_relabeled(self, new: Rows, repeats: Rows) -> Mask:
        """Return a mask (n,) of a submission's duplicate rows that seem to be copies with a falsified label.

        Two honest rows can have equal cells and different labels. So a duplicate whose label contradicts that of the
        equal earlier rows is marked only if the submission has more of those than chance explains. Without this check,
        anybody could poison the dataset by copying rows under wrong labels.

        Args:
            new: The submission's valid rows that are not duplicates.
            repeats: The submission's `n` duplicate rows.
        """
        own = dict(zip(keys_of(new), new.labels.tolist(), strict=True))
        earlier = [self.labels.get(key) or Counter([own[key]]) for key in keys_of(repeats)]
        flagged = np.array(list(map(_dissents, repeats.labels.tolist(), earlier, strict=False)), np.bool_)
        return flagged & select_junk(flagged.astype(np.int64), flagged, self.dissent_rate, junk_rate=1.0)

    def add(self, kept: Rows) -> None:
        """Record the rows and labels that a submission adds to the dataset, which later submissions may repeat."""
        for key, label in zip(keys_of(kept), kept.labels.tolist(), strict=True):
            self.counts[key] += 1
            self.labels[key][label] += 1

    def _allowance(self, new: int, repeated: int) -> int:
        """Return how many `repeated` rows stay: all if chance explains them, and otherwise the expected number."""
        if not repeated:
            return 0
        size = new + repeated
        # The reference is a sample too, and may have had fewer repeats than is usual.
        deviation = math.sqrt(self.singles * (1 - self.singles / self.reference_size) / 2)
        missed_pairs = _CHANCE * deviation + _SPARE_PAIRS
        fewest = self._expected_new(size, self.singles - 2 * missed_pairs, self.pairs + missed_pairs)[-1]
        if new + 0.5 >= fewest - _CHANCE * math.sqrt(fewest * (1 - fewest / size)):
            return repeated
        usual_size = int(np.searchsorted(self._expected_new(size, self.singles, self.pairs), new, side="right"))
        return max(0, usual_size - new)

    def _expected_new(self, size: int, singles: float, pairs: float) -> Values:
        """Return how many new rows are expected (size,) among the next one, two, and up to `size` rows."""
        if singles <= 0:
            return np.zeros(size)
        added = self.counts.total() - self.reference_size
        decay = self.reference_size * singles / (self.reference_size * singles + 2 * pairs)
        # Unlike a power, a running product has the same bits on every machine.
        chances = singles / self.reference_size * np.cumprod(np.full(added + size, decay))
        return np.cumsum(chances[added:])


def keys_of(rows: Rows) -> list[bytes]:
    """Return a key for each encoded item, by which repeated items are counted. Items that look alike get equal keys.

    "Thanks!" equals "thanks", since the search for copies cannot tell them apart.
    """
    return [each.tobytes() for each in rows.appearance]


def chance_of_match(columns: Iterable[Sequence[Hashable]]) -> float:
    """Return the chance that two random rows of a table are equal, assuming that its `columns` are independent."""
    chance = 1.0
    for cells in columns:
        matches = sum(count * (count - 1) for count in Counter(cells).values())
        chance *= matches / (len(cells) * (len(cells) - 1))
    return chance


def _dissents(label: int, others: Counter[int]) -> bool:
    return others[label] < max(others.values(), default=0)


def _at_most(count: float) -> float:
    """Return a bound that a Poisson variable with a mean of `count` seldom exceeds."""
    return count + _CHANCE * (math.sqrt(count) + 1)
