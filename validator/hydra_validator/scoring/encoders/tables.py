"""Encoding of table rows. Any two categories are equally far apart, whether they are common, rare or unknown."""

import itertools
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray

from hydra_node.campaigns.policy import ItemSchema
from hydra_node.campaigns.reading import table_cells
from hydra_node.datasets.items import Item
from hydra_validator.scoring.rows import LIMIT, Features, Rows, Values, hash_cells, to_features

_PLACES = 1 << 20  # in a column's range, when its deviation is measured
_INDICATOR = 28  # another category is then as far away as another value of a typical number
_MAX_CATEGORIES = 63  # of a column that get a feature of their own
_BINS = 5
_ABSURD = 50  # spans
_MAX_PAIRED = 32  # columns whose levels are compared with each other


@dataclass(frozen=True, slots=True)
class TableEncoder:
    """Encodes the rows of one campaign.

    Attributes:
        schema: Their form.
        center: The mean (p,) of each number in the reference, which also fills gaps.
        span: The deviation (p,) that becomes `LIMIT`. It is the geometric mean of the column's range and five standard
            deviations: the range alone lets one extreme value flatten all others, and the deviation alone lets a rare
            value outweigh whole columns.
        edges: The values (_BINS - 1, p) that divide each number into equally common levels.
        categories: The most common names in each column of categories. All others share one further feature.
    """

    schema: ItemSchema
    center: Values
    span: Values
    edges: NDArray[np.float32]
    categories: list[list[str]]

    @classmethod
    def fit(cls, schema: ItemSchema, reference: Sequence[Item]) -> Self:
        """Learn the scales and the categories from a reference set."""
        numbers, names = table_cells(schema, reference)
        scales = np.array([_scale(column[~np.isnan(column)].astype(np.float64)) for column in numbers.T])
        center, span = scales.reshape(-1, 2).T
        categories = [[name for name, _ in Counter(column).most_common(_MAX_CATEGORIES)] for column in names.T]
        edges = np.sort(numbers, axis=0)[np.arange(1, _BINS) * len(numbers) // _BINS]
        return cls(schema, center, span, edges, categories)

    def encode(self, items: Sequence[Item]) -> Rows:
        """Encode at least one item. Each row is independent of the others."""
        numbers, names = table_cells(self.schema, items)
        varies = self.span > 0
        deviations = np.nan_to_num((numbers - self.center) / np.where(varies, self.span, 1))
        # A number that is constant in the reference has no scale, so it is read like a category.
        parts = [np.where(varies, deviations * LIMIT, np.sign(deviations) * 2 * _INDICATOR)]
        levels = []
        for column, known in zip(names.T, self.categories, strict=True):
            one_hot = column[:, None] == np.array(known, object)
            one_hot = np.column_stack([one_hot, ~one_hot.any(axis=1)])
            parts.append(_INDICATOR * one_hot)
            levels.append(one_hot.argmax(axis=1))
        for column, edges in zip(numbers.T, self.edges.T, strict=True):
            levels.append(np.where(np.isnan(column), _BINS, np.searchsorted(edges, column)))
        features = to_features(np.hstack(parts))
        # Clipping would hide a value such as an age of 9999, so its whole row is moved out of reach.
        features[(varies & (np.abs(deviations) > _ABSURD)).any(axis=1)] = -LIMIT
        content = [hash_cells(itertools.chain(*row)) for row in zip(names, numbers.tolist(), strict=True)]
        return Rows.of(items, features, features, content, np.column_stack(levels[:_MAX_PAIRED]).astype(np.float64))

    def degrade(self, items: Sequence[Item]) -> list[Features]:
        """Return nothing, since a row has no quality that could be lowered."""
        return []


def _scale(values: Values) -> tuple[float, float]:
    """Return the center and the span of one column."""
    if not len(values):
        return 0.0, 0.0
    low, width = values.min(), np.ptp(values)
    if not width:
        return low, 0.0
    # Whole numbers sum exactly in any order.
    places = np.rint((values - low) / width * _PLACES).astype(np.int64)
    mean = places.sum() / len(places) / _PLACES
    variance = (places * places).sum() / len(places) / _PLACES**2 - mean * mean
    return low + mean * width, width * np.sqrt(5 * np.sqrt(variance))
