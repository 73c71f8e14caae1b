"""The base class of all tasks for transformers models."""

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


class UnusableRowError(InvalidRequestError):
    """One row cannot be trained on, for a reason that the sponsor should hear of. The job goes on without it."""


@dataclass
class Preprocessor(ABC):
    """The base class of a training task, which turns dataset rows into samples and defines the loss on them.

    A job calls `adapt`, `prepare`, `encode` for each row, and then `fit_slots`, before it traces `loss`.

    Attributes:
        model: The transformers model, loaded for the task.
        folder: The folder from which the model was loaded.
        columns: The columns of the dataset's rows.
        options: The sponsor's choices.
        note: Receives decisions that the sponsor should know of.
        has_weights: Whether the model can be run. In a dry run, its weights may be only placeholders.
        processor: The tokenizer, or the processor of images or speech, to be saved with the model.
        prompt_format: How a language model's prompts are joined with their responses.
        output_scaling: For regression, the factor and the offset that give the output the unit of the label.
        slot_cost: For a task that writes text, the work of predicting one token, relative to that of reading one.
        slots: For such a task, how many predictions `loss` computes for each length. `fit_slots` sets it.
        targets: The number of predicted tokens in the samples so far, if a sample's loss is a sum over them.
        changes: The number of rows that were truncated or skipped, by description.
        left_out: The reason for each contributed row on which `encode` failed, by the row's index.
    """

    READS_PADDING: ClassVar[bool] = False
    """Whether the model's output depends on a sample's padding by design, so that samples must be computed singly."""
    DEFAULT_MICRO_BATCH: ClassVar[int | None] = None
    """The most samples that a trainer computes at once, unless the sponsor says otherwise. None leaves it open."""
    ESTIMATED_ROWS: ClassVar[int] = 1000
    """How many rows a dry run encodes, which should take about half a second."""

    model: Any
    folder: Path
    columns: Sequence[Column]
    options: TrainingOptions
    note: Note
    has_weights: bool = field(default=True, kw_only=True)
    processor: Any = None
    prompt_format: PromptFormat = PromptFormat.PLAIN
    output_scaling: tuple[float, float] | None = None
    slot_cost: float = 0.0
    slots: TargetSlots | None = None
    targets: int = 0
    changes: Counter[str] = field(default_factory=Counter)
    left_out: dict[int, str] = field(default_factory=dict)

    def adapt(self, data: DatasetReader, rows: Indices) -> None:  # noqa: B027  most tasks need not look ahead
        """Configure the model for the training data as a whole, before any row is encoded. By default, do nothing.

        `rows` are the indices of the training rows in `data`. Raises InvalidRequestError if they do not suit the task.
        """

    @abstractmethod
    def prepare(self) -> list[Feed]:
        """Load the tokenizer or other `processor`, and return the name, type and shape of each field of a sample.

        Raises:
            InvalidRequestError: The columns or the options do not suit the task.
        """

    @abstractmethod
    def encode(self, row: Row) -> Iterator[Row]:
        """Yield the training samples of a dataset row: usually one, none to skip it, or several for a long text."""

    def fit_slots(self, samples: Iterator[Row], sizes: Counter[tuple[int, int]]) -> Iterator[Row]:
        """Decide for how many tokens the loss computes logits, and return the samples with the padding that this needs.

        `sizes` counts the samples by their length and their number of predicted tokens; see `TargetSlots`. It is empty
        for a classifier, whose samples stay as they are.
        """
        if not sizes:
            return samples
        self.slots = TargetSlots.choose(sizes, self.slot_cost)
        return map(self.slots.pad, samples)

    @abstractmethod
    def loss(self, model: Any, batch: Batch) -> dict[str, Tensor]:
        """Run `model` on a batch, and return each sample's "loss", and optionally its "correct" and total "targets"."""

    def special_targets(self) -> tuple[int, ...]:
        """Return the IDs of the special tokens, such as the end of a turn, that the model must learn to write."""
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
        """Return the type and the range of a sample's field "label". By default, it is one class index."""
        return Feed(name="label", dtype="int32", minimum=0, maximum=self.model.config.num_labels - 1)

    def label(self, row: Row) -> float:
        """Return the index of a row's class among the model's outputs, which may differ from that in the dataset."""
        [column] = with_role(self.columns, "label")
        name = column.names[required(row, column.name)]
        return int(self.model.config.label2id[name])

    def name_label(self, label: Tensor) -> str | float:
        """Return the class name or the number for which a sample's field "label" stands."""
        return str(self.model.config.id2label[int(label)])

    def answers(self, logits: Tensor) -> list[str | float]:
        """Return the class name or the number that a model predicts with each row of its `logits` (B, outputs)."""
        return [self.name_label(each) for each in logits.argmax(dim=1)]


def required(row: Row, column: str) -> Any:
    """Return a row's value in a `column`. Raises InvalidRequestError if the value is missing."""
    if row[column] is None:
        raise InvalidRequestError(f"column {column!r} has no value")
    return row[column]
