"""What every task provides: the samples of a row, their description as graph inputs, and a loss."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.datasets.columns import Column, Row, abbreviate, with_role
from hydra_node.datasets.sharded import DatasetReader
from hydra_node.models.huggingface.tasks.target_slots import TargetSlots
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions
from hydra_node.models.recipe import PromptFormat

Batch = Mapping[str, Tensor]


@dataclass
class Preprocessor(ABC):
    """Converts the sponsor's rows to the samples that a task trains on. `adapt` and `prepare` are called first.

    Attributes:
        model: The transformers model, with its head for the task.
        folder: Where the model came from.
        columns: The columns of the sponsor's rows.
        options: The sponsor's choices.
        note: Receives decisions that the sponsor should know of.
        processor: The tokenizer, or the processor of images or speech, to be saved with the model.
        prompt_format: As in `TransformersRecipe`.
        slot_cost: For a task that writes text, the argument of `TargetSlots.choose`.
        slots: For such a task, the targets that `loss` computes. `fit_slots` sets it.
        targets: The number of predicted tokens so far, if a sample's loss is a sum over them.
        changes: The number of rows that were truncated or skipped, by description.
        left_out: Why `encode` failed on contributed rows, by their indices.
    """

    READS_PADDING: ClassVar[bool] = False
    """As in `Draft`."""

    model: Any
    folder: Path
    columns: Sequence[Column]
    options: TrainingOptions
    note: Note
    processor: Any = None
    prompt_format: PromptFormat = PromptFormat.PLAIN
    slot_cost: float = 0.0
    slots: TargetSlots | None = None
    targets: int = 0
    changes: Counter[str] = field(default_factory=Counter)
    left_out: dict[int, str] = field(default_factory=dict)

    def adapt(self, data: DatasetReader, rows: Indices) -> None:  # noqa: B027  most tasks need not look ahead
        """Change the model to suit a job's training `rows` as a whole. Raises InvalidRequestError."""

    @abstractmethod
    def prepare(self) -> list[Feed]:
        """Load the `processor`, and describe the fields of a sample. Raises InvalidRequestError."""

    @abstractmethod
    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the samples of one row: usually one, none to skip it, or several for a long text."""

    def fit_slots(self, samples: Iterator[Row], sizes: Counter[tuple[int, int]]) -> Iterator[Row]:
        """Choose the `slots`, and return the job's samples with the padding that those need.

        `sizes` is as in `TargetSlots.choose`. It is empty for a classifier, whose samples stay as they are.
        """
        if not sizes:
            return samples
        self.slots = TargetSlots.choose(sizes, self.slot_cost)
        return map(self.slots.pad, samples)

    @abstractmethod
    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        """Return the "loss" of each sample, and optionally its numbers of "correct" predictions and "targets"."""

    def special_targets(self) -> tuple[int, ...]:
        """Return the special tokens that the samples so far teach the model to write."""
        return ()

    def _select(self, kinds: tuple[str, ...], limit: int = 1) -> list[str]:
        """Return the names of the input columns of the given kinds, and report the others as ignored."""
        inputs = with_role(self.columns, "input")
        names = [column.name for column in inputs if column.kind in kinds]
        if not 1 <= len(names) <= limit:
            raise InvalidRequestError(
                f"the data has {len(names)} {kinds[0]} inputs among {abbreviate([c.name for c in self.columns])}",
                expected="one" if limit == 1 else "one or a pair",
                remedy=f"name the column with --{kinds[0]}; for tables and arrays, use --model mlp",
            )
        others = [column.name for column in inputs if column.name not in names]
        if others:
            self.note(f"columns that this model does not read: {abbreviate(others)}")
        return names

    def label_feed(self) -> Feed:
        """Describe the result of `label`."""
        return Feed(name="label", dtype="int32", minimum=0, maximum=self.model.config.num_labels - 1)

    def label(self, row: Row) -> int:
        """Return a row's class, as the model numbers it."""
        [column] = with_role(self.columns, "label")
        name = column.names[required(row, column.name)]
        return int(self.model.config.label2id[name])


def required(row: Row, column: str) -> Any:
    """Return a value of a row. Raises InvalidRequestError if it is missing."""
    if row[column] is None:
        raise InvalidRequestError(f"column {column!r} has no value")
    return row[column]
