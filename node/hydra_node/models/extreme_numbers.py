"""Keep a few extreme numbers, such as a slip of the finger or 999999 for "unknown", from ruining a model.

A squared error lets one such label outweigh all other rows, in training, in the baseline and in their comparison. Real
prices or counts have long tails too, but those thin out gradually. So a label is judged by the gap that parts it from
the rest, and not by its size.

An extreme input does harm only through its column's mean and scale, which squeeze all other values into the same
float32 number. Its row can therefore stay.
"""

import dataclasses
from collections.abc import Sequence

import msgspec
import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.datasets.splitting import Split
from hydra_node.models.options import Note
from hydra_node.system.terminal import pluralize

_DOUBTFUL_GAP, _EXTREME_GAP = 10, 100  # times as far from the median as any of the remaining labels
_MAX_SHARE = 0.1  # of the labels. More would be a part of the data, such as another kind of product
_MIN_REMAINING = 8
_MAX_NAMED = 3
_SQUEEZED = 1000  # times the usual spread, from which a scale takes half of float32's digits
_SAMPLED_ROWS = 1000

Numbers = NDArray[np.float64]


def beyond_gap(values: Numbers, factor: float) -> NDArray[np.int64]:
    """Return the indices of the few `values` (N,) that are over `factor` times as far from the median as all others.

    The farthest comes first. Values at the median, and missing ones, do not count among the others, so that a column
    of mostly zeros keeps its real amounts.
    """
    present = np.flatnonzero(np.isfinite(values))
    if not len(present):
        return present
    distances = np.abs(values[present] - np.median(values[present]))
    order = np.argsort(-distances, kind="stable")[: np.count_nonzero(distances)]
    most = max(0, min(max(1, int(_MAX_SHARE * len(order))), len(order) - _MIN_REMAINING))
    farthest = distances[order[: most + 1]]
    gaps = np.flatnonzero(farthest[:-1] / factor > farthest[1:])
    return present[order[: gaps[-1] + 1 if len(gaps) else 0]]


def without_extreme_labels(
    data: DatasetReader, columns: Sequence[Column], split: Split, note: Note
) -> tuple[tuple[Column, ...], Split]:
    """Leave the rows whose label is an extreme number out of a job, and name those and the doubtful ones in a `note`.

    Returns:
        The job's `columns`, in which the label has the mean and the scale of the remaining rows, and the `split`
        without those rows. Both are unchanged unless the label is a number.
    """
    label = next((each for each in with_role(columns, "label") if each.kind == "number"), None)
    if label is None:
        return tuple(columns), split
    values = np.array([row[label.name] for row in data], np.float64)
    extreme = beyond_gap(values, _EXTREME_GAP)
    rest = values.copy()
    rest[extreme] = np.nan
    if len(doubtful := beyond_gap(rest, _DOUBTFUL_GAP)):
        note(
            f"WARNING: {_describe(label, rest, doubtful)}. The model will learn from that, so correct or remove any "
            "mistake"
        )
    if not len(extreme):
        return tuple(columns), split
    left_out = pluralize(len(extreme), "row")
    note(f"WARNING: {_describe(label, values, extreme)}. That would ruin the model, so the job leaves out {left_out}")
    scaled = msgspec.structs.replace(label, mean=float(np.nanmean(rest)), scale=float(np.nanstd(rest)) or 1.0)
    training, validation = (rows[~np.isin(rows, extreme)] for rows in (split.training, split.validation))
    smaller = dataclasses.replace(split, training=training, validation=validation, left_out=len(extreme))
    return tuple(scaled if each is label else each for each in columns), smaller


def with_usual_scales(data: DatasetReader, columns: Sequence[Column]) -> tuple[Column, ...]:
    """Return a table's `columns`, with the usual values' mean and scale wherever extreme inputs have set those.

    The first rows tell what is usual.
    """
    inputs = [each for each in with_role(columns, "input") if each.kind == "number" and not each.date]
    if not inputs:
        return tuple(columns)
    rows = data.read(range(min(len(data), _SAMPLED_ROWS)))
    sample = np.array([[row[each.name] for each in inputs] for row in rows], np.float64)
    changed = {}
    for column, values in zip(inputs, sample.T, strict=True):
        distinct = np.unique(values[np.isfinite(values)])  # or a column of mostly zeros would have no spread
        if len(distinct) > 1:
            middle = float(np.median(distinct))
            spread = float(np.median(np.abs(distinct - middle)))
            if column.scale > _SQUEEZED * spread:
                changed[column.name] = msgspec.structs.replace(column, mean=middle, scale=spread)
    return tuple(changed.get(each.name, each) for each in columns)


def _describe(label: Column, values: Numbers, rows: NDArray[np.int64]) -> str:
    """Name the first `values` of some `rows`, beside the range of the other rows."""
    named = ", ".join(f"{values[row]:,.15g} in row {row + 1:,}" for row in rows[:_MAX_NAMED])
    more = f" and {len(rows) - _MAX_NAMED:,} more like those" if len(rows) > _MAX_NAMED else ""
    others = np.delete(values, rows)
    usual = f"{np.nanmin(others):,.6g} to {np.nanmax(others):,.6g}"
    return f"column {label.name!r} has {named}{more}, but otherwise only values from {usual}"
