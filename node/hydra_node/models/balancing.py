"""`--balance-by`: let groups of rows count equally in training, by drawing the samples of small groups more often.

This is random oversampling (Idrissi et al., Simple data balancing achieves competitive worst-group-accuracy, 2022).
Weights in the loss would not do: a rare sample would lengthen its trainer's gradient, and the clip on contributions
would cut exactly that gradient. Each sample is still stored once, and `EngineSpec.repeats` says how often it is drawn.
"""

import sys
from collections.abc import Callable, Collection, Iterator, Sequence

import numpy as np

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.spec import MAX_DRAWS
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import MAX_UNBINNED, MISSING_GROUP, Column, abbreviate
from hydra_node.datasets.readers import values
from hydra_node.models.options import InvalidRequestError
from hydra_node.system.terminal import pluralize

MIN_GROUP_ROWS = 5
"""A group with fewer rows gets only a part of a share, or one mistyped row would count as much as a whole class."""
MAX_GROUPS = 10_000
_LISTED_GROUPS = 8
_COARSER = "add a column with a few names, such as age bands, and balance by that"

GroupOf = Callable[[int], str]
"""Maps the index of a row to the name of its group, such as "sex=Female, income=high"."""


def find_groups(data: sharded.DatasetReader, balance_by: Sequence[str]) -> GroupOf:
    """Group the rows by their values in the columns `balance_by`. Without columns, all rows are in one group.

    Raises:
        InvalidRequestError: A column is unknown or continuous, or most rows would have a group of their own.
    """
    if not balance_by:
        return lambda _: ""
    columns = [_find_column(data.columns, name) for name in dict.fromkeys(balance_by)]
    limit = min(MAX_GROUPS, len(data) // 2)
    combinations = set()
    groups = []
    for row in data:
        cells = tuple(values.name_of(column, row[column.name]) or MISSING_GROUP for column in columns)
        combinations.add(cells)
        if len(combinations) > MAX_GROUPS:
            break
        name = ", ".join(f"{column.name}={cell}" for column, cell in zip(columns, cells, strict=True))
        groups.append(sys.intern(name))
    for position, column in enumerate(columns):
        _reject_continuous(column, {cells[position] for cells in combinations})
    if len(combinations) > limit:
        raise InvalidRequestError(
            f"cannot balance by {abbreviate(balance_by)}: the {len(data):,} rows fall into over {limit:,} groups",
            expected="values that many rows share",
            remedy=f"name fewer columns, or {_COARSER}",
        )
    return groups.__getitem__


def _find_column(columns: Sequence[Column], name: str) -> Column:
    suitable = {column.name: column for column in columns if column.kind in values.SINGLE_KINDS}
    if name not in suitable:
        raise InvalidRequestError(
            f"the training data has no column {name!r} of single values to balance by",
            expected=f"one of {abbreviate(list(suitable), 30)}, or a column of a file that the model does not read",
            remedy="list the names of columns in --balance-by; photos need a metadata.csv with file_name, label and "
            "that column",
        )
    return suitable[name]


def _reject_continuous(column: Column, cells: Collection[str]) -> None:
    known = [cell for cell in cells if cell != MISSING_GROUP and cell not in values.MISSING]
    is_numeric = all(number is not None for _, number in map(values.parse, known))
    if column.kind != "category" and is_numeric and len(known) > MAX_UNBINNED:
        raise InvalidRequestError(
            f"cannot balance by {column.name!r}, which is continuous",
            expected=f"names, or at most {MAX_UNBINNED} different numbers",
            remedy=_COARSER,
        )


def count_draws(groups: Indices, rows: Indices, seed: int) -> Indices:
    """Return how often to draw each training sample, so that each group is drawn as often as the largest.

    Every sample is drawn at least once. MIN_GROUP_ROWS and MAX_DRAWS limit what a very small group gets.

    Args:
        groups: The number of each sample's group.
        rows: The number of each sample's row. A long text gives several samples.
        seed: Random seed for choosing the samples that get one draw more than the others of their group.
    """
    sizes = np.bincount(groups)
    shuffled = np.random.default_rng(seed).permutation(len(groups))
    by_group = shuffled[np.argsort(groups[shuffled], kind="stable")]
    draws = np.ones(len(groups), np.int64)
    for members in filter(len, np.split(by_group, np.cumsum(sizes))):
        counted_rows = min(len(np.unique(rows[members])), MIN_GROUP_ROWS)
        share = sizes.max() * counted_rows // MIN_GROUP_ROWS
        total = np.clip(share, len(members), MAX_DRAWS * len(members))
        each, remainder = divmod(total, len(members))
        draws[members] = each
        draws[members[:remainder]] += 1
    return draws


def describe_groups(names: Sequence[str], groups: Indices, draws: Indices) -> Iterator[str]:
    """Yield lines for the sponsor on what `count_draws` does to the groups with these `names`, the smallest first."""
    sizes = np.bincount(groups, minlength=len(names))
    totals = np.bincount(groups, draws, minlength=len(names))
    yield f"balancing {pluralize(len(names), 'group')}" + (", the smallest:" if len(names) > _LISTED_GROUPS else ":")
    for group in np.argsort(sizes, kind="stable")[:_LISTED_GROUPS]:
        shares = f"{totals[group] / totals.sum():.1%} of the training instead of {sizes[group] / sizes.sum():.1%}"
        yield f"  {abbreviate([names[group]])}: {pluralize(int(sizes[group]), 'training sample')}, {shares}"
    if limited := int((totals < totals.max()).sum()):
        yield (
            f"too small for an equal share: {pluralize(limited, 'group')}; that takes {MIN_GROUP_ROWS} training rows, "
            f"and 1/{MAX_DRAWS} of the largest group's samples"
        )
