"""Encode table rows for scoring. Any two categories are equally far apart, whether they are common, rare or unknown."""

import functools
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets import unicode
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_validator.scoring.rows import LIMIT, Features, Rows, Values, hash_cells, to_features

_PLACES = 1 << 20  # in a column's range, when its deviation is measured
_INDICATOR = 28  # another category is then as far away as another value of a typical number
_MAX_CATEGORIES = 63  # the most categories per column that get a feature of their own
_ABSURD = 50  # spans
_NOVEL_CELLS = 3  # new names that a row may have even if they are most of it
_SIGNATURE = 251
_MAX_PAIRED = 32  # columns that are compared with each other


class TableEncoder:
    """Turns the table rows of one campaign into the features by which they are scored.

    Numbers are scaled by the reference set, and categories are encoded one-hot.

    Attributes:
        view: Reads the cells of the campaign's rows.
        center: The mean (p,) of each numeric column in the reference, which also fills empty cells.
        span: The deviation (p,) from the mean that becomes the largest feature. It is the geometric mean of the
            column's range and five standard deviations: the range alone lets one extreme value flatten all others, and
            the deviation alone lets a rare value outweigh whole columns.
        categories: The most common names in each column of categories. All others share one further feature.
    """

    def __init__(self, view: RowView, reference: Sequence[Item]) -> None:
        """Learn the scales and the categories from a reference set."""
        self.view = view
        numbers, names = _cells(view, reference)
        scales = np.array([_scale(column[~np.isnan(column)].astype(np.float64)) for column in numbers.T])
        self.center, self.span = scales.reshape(-1, 2).T
        self.categories = [[name for name, _ in Counter(column).most_common(_MAX_CATEGORIES)] for column in names.T]

    def encode(self, items: Sequence[Item]) -> Rows:
        """Return the features of one or more table rows. A row's features do not depend on the other rows."""
        numbers, names = _cells(self.view, items)
        deviations = self._deviations(numbers)
        parts, levels = [deviations * LIMIT], []
        unknown = np.zeros(names.shape, np.bool_)
        for place, known in enumerate(self.categories):
            matches = names[:, [place]] == np.array(known, object)
            unknown[:, place] = ~matches.any(axis=1)
            one_hot = np.column_stack([matches, unknown[:, place]])
            parts.append(_INDICATOR * one_hot)
            levels.append(one_hot.argmax(axis=1))
        features = to_features(np.hstack(parts))

        # Blanking a cell or inventing a name must not make a copy new.
        novel = unknown & np.array([len(known) < _MAX_CATEGORIES for known in self.categories], np.bool_)
        gaps = np.hstack([unknown & (names == ""), np.isnan(numbers)])
        cells = np.hstack([np.where(novel, np.array(None), names), numbers.astype(object)])
        cells[gaps] = None
        content = [hash_cells(row) for row in cells]

        rows = Rows.of(self.view.labels(items), features, features, content)
        farthest = np.abs(deviations).max(axis=1, initial=0)
        is_invented = novel.sum(axis=1) > max(_NOVEL_CELLS, cells.shape[1] // 2)
        rows.absurd[is_invented | (farthest > _ABSURD)] = True
        texture = np.column_stack([*levels, *deviations.T][:_MAX_PAIRED]).astype(np.float64)
        return replace(rows, texture=texture, signature=np.array([_signature(each) for each in content]))

    def _deviations(self, numbers: NDArray[np.float32]) -> Values:
        """Return numbers in spans. One that is constant in the reference has no scale, and is read like a category."""
        varies = self.span > 0
        deviations = np.nan_to_num((numbers - self.center) / np.where(varies, self.span, 1))
        return np.asarray(np.where(varies, deviations, np.sign(deviations) * 2 * _INDICATOR / LIMIT))


def _cells(view: RowView, items: Sequence[Item]) -> tuple[NDArray[np.float32], NDArray[np.object_]]:
    """Return the numbers and the folded names of rows, so that "FEMALE" is no new category."""
    numbers, names = view.table(items)
    return numbers, np.vectorize(functools.cache(unicode.fold), otypes=[object])(names)


def _signature(hashes: NDArray[np.uint32]) -> Features:
    """Return features that are the nearer, the more cells two rows share, however far apart the other cells are."""
    return np.bincount(hashes % _SIGNATURE, minlength=_SIGNATURE).clip(0, LIMIT).astype(np.int8)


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
