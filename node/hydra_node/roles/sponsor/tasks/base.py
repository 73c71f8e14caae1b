"""What every task provides: the samples of a row, their description as graph inputs, and a loss.

The sponsor tokenizes texts and resizes images once.
Trainers and auditors read the resulting integers, so their gradients do not depend on the versions of tokenizers and
image codecs or on chat templates that print the date, and invalid rows are found before anything is escrowed.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.roles.sponsor.options import InvalidRequestError, Note, TrainingOptions
from hydra_node.roles.sponsor.packaging import Loss


class Preprocessor(ABC):
    """Converts source rows to the rows that a task trains on.

    Attributes:
        processor: The tokenizer or image processor, to be saved with the model.
        columns: The output columns.
        loss: The task's loss on a batch of output rows.
        output_scaling: As in `TransformersRecipe`.
        lengths: The number of samples of each length so far; empty for images.
        changes: The number of rows that were truncated or skipped, by description.
    """

    processor: Any
    columns: list[Column]
    loss: Loss
    output_scaling: tuple[float, float] | None = None

    def __init__(self, model: Any, source: Sequence[Column], note: Note) -> None:
        self.changes: Counter[str] = Counter()
        self.lengths: Counter[int] = Counter()
        self._model = model
        self._source = source
        self._note = note

    @abstractmethod
    def load(self, folder: Path, options: TrainingOptions) -> None:
        """Set `processor` from the model's folder, `columns` and `loss`. Raises InvalidRequestError."""

    @abstractmethod
    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the samples of one source row."""

    @abstractmethod
    def feeds(self) -> list[Feed]:
        """Return the output columns as graph inputs, with the range of values that the model accepts."""

    def targets_per_sample(self) -> float:
        """Return the mean number of labels or predicted tokens in the samples encoded so far."""
        return 1.0

    def _select(self, kinds: tuple[str, ...], limit: int = 1) -> list[str]:
        """Return the names of the input columns of the given kinds, and report the others as ignored."""
        inputs = with_role(self._source, "input")
        names = [column.name for column in inputs if column.kind in kinds]
        if not 1 <= len(names) <= limit:
            raise InvalidRequestError(
                f"the data has {len(names)} {kinds[0]} inputs among {abbreviate([c.name for c in self._source])}",
                expected="one" if limit == 1 else "one or a pair",
                remedy=f"name the column with --{kinds[0]}; for tables and arrays, use --model mlp",
            )
        if others := [column.name for column in inputs if column.name not in names]:
            self._note(f"columns that this model does not read: {abbreviate(others)}")
        return names

    def _label_column(self) -> Column:
        config = self._model.config
        # A model may use one name for several classes, so the names stay in its config.
        return Column("label", "category", "label", names=tuple(map(str, range(config.num_labels))))

    def _label_feed(self) -> Feed:
        return Feed(name="label", dtype="int32", minimum=0, maximum=self._model.config.num_labels - 1)

    def _label(self, row: Row) -> Any:
        """Return a row's class, or its list of classes, as the model numbers them."""
        [column] = with_role(self._source, "label")
        value = required(row, column.name)
        ids = self._model.config.label2id
        if isinstance(value, list):
            return [ids[column.names[index]] for index in value]
        return ids[column.names[value]]


def required(row: Row, column: str) -> Any:
    """Return a value of a row. Raises InvalidRequestError if it is missing."""
    if row[column] is None:
        raise InvalidRequestError(f"column {column!r} has no value")
    return row[column]
