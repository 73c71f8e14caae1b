"""Check a request's test set before anything is paid or trained, so that a wrong one costs nothing."""

from collections.abc import Iterable
from functools import cache
from pathlib import Path

from hydra_node.datasets import sharded
from hydra_node.errors import InvalidOptionError
from hydra_node.evaluation.holdout import Holdout, HoldoutRows, open_holdout
from hydra_node.events import Listener, Notice, Planning
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.system.terminal import pluralize


def require_outside_data(test: str, sources: Iterable[str]) -> None:
    """Raise InvalidOptionError for a test set inside a folder of the training data, where it would be trained on."""
    if any(_resolved(source) in _resolved(test).parents for source in sources):
        raise _part_of_the_data(test)


def check_holdout(ipfs: Blocks, holdout: Holdout, dataset: Cid, sources: Iterable[str], report: Listener) -> list[str]:
    """Read a whole test set as its evaluation will, and report its size and any warnings. Blocking.

    Args:
        ipfs: Holds the job's dataset.
        holdout: The test set.
        dataset: The CID of the job's dataset.
        sources: The paths or CIDs from which that dataset was made.
        report: Receives what was read.

    Returns:
        The transcripts, if the test set has recordings.

    Raises:
        InvalidDataError: The test set does not fit the training data, or lacks a column to group by.
        InvalidOptionError: The test set is the training data.
    """

    @cache
    def note(text: str) -> None:
        report(Planning(f"test set: {text}"))

    training = sharded.open_dataset(ipfs, dataset)
    with open_holdout(ipfs, holdout, training.used_columns(), note) as table:
        rows = HoldoutRows.read(table, training.used_columns())
        rows.groupings(holdout.group_by)
        columns = {name: each for name, each in rows.columns.items() if each.role == "completion"}
        texts = table.rows(columns) if training.has_recordings else ()
        transcripts = [text or "" for _, row in texts for text in row.values()]
    overlap = rows.count_in(training)
    # One source can serve as both if it has a test split, which is not trained on.
    if _resolved(holdout.source) in map(_resolved, sources) and overlap > len(rows.places) / 2:
        raise _part_of_the_data(holdout.source)
    note(f"{pluralize(len(rows.places), 'row')}, kept on this machine")
    for warning in rows.warnings(overlap):
        report(Notice(f"warning: {warning}"))
    return transcripts


def _resolved(source: str) -> Path:
    return Path(source).expanduser().resolve()


def _part_of_the_data(test: str) -> InvalidOptionError:
    remedy = "move it out of --data; for the test split of a folder, name that folder itself"
    return InvalidOptionError(f"the test set ({test}) is part of the training data", remedy=remedy)
