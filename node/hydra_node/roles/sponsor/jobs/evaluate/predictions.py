"""Run an exported model on test rows, which are preprocessed by the code that prepared its training."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Row, with_role
from hydra_node.errors import UnsupportedModelError
from hydra_node.models import builtin
from hydra_node.models.exported.weights import read_network
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import NetworkRecipe, Task, TransformersRecipe
from hydra_node.roles.sponsor.jobs.evaluate.results import Metric
from hydra_node.roles.sponsor.jobs.evaluate.word_error import WordErrors, count_errors

_BATCH_ROWS = 64
_TYPES = {"int32": torch.int64, "float32": torch.float32}

KnownRecipe = NetworkRecipe | TransformersRecipe
Prediction = str | float | WordErrors | None
"""A classifier's class, a transcript's errors, or else the row's value of the metric. None if it cannot be scored."""


def metric_of(recipe: KnownRecipe) -> Metric:
    """Return how a model is judged."""
    if isinstance(recipe, TransformersRecipe) and recipe.task.generates:
        return Metric.WORD_ERROR if recipe.task is Task.TRANSCRIPTION else Metric.LOSS
    if isinstance(recipe, NetworkRecipe) and recipe.output_scaling:
        return Metric.ERROR
    return Metric.ACCURACY


def predict(folder: Path, recipe: KnownRecipe, rows: Iterator[Row]) -> list[Prediction]:
    """Return a prediction for each row.

    Args:
        folder: The exported model.
        recipe: The job's recipe.
        rows: Rows with the recipe's columns. An index beyond a column's names is a category that training lacked.

    Raises:
        UnsupportedModelError: The model cannot be loaded or run.
    """
    with torch.no_grad():
        if isinstance(recipe, NetworkRecipe):
            return list(_run_network(folder, recipe, rows))
        return _run_transformers(folder, recipe, rows)


def _run_network(folder: Path, recipe: NetworkRecipe, rows: Iterator[Row]) -> Iterator[Prediction]:
    module = builtin.to_module(read_network(folder))
    label = with_role(recipe.columns, "label")[0]
    while batch := list(islice(rows, _BATCH_ROWS)):
        predictions: Sequence[str | float] = builtin.predict_rows(module, recipe, batch)
        for row, predicted in zip(batch, predictions, strict=True):
            yield abs(predicted - row[label.name]) if recipe.output_scaling else predicted


def _run_transformers(folder: Path, recipe: TransformersRecipe, rows: Iterator[Row]) -> list[Prediction]:
    from hydra_node.compute.pretrained import library_errors  # importing transformers takes seconds
    from hydra_node.models.huggingface import base_model, finetuning

    def ignore(_decision: str) -> None:
        """The sponsor saw these notes when the job was planned."""

    model = base_model.load(folder, recipe.task, labels=(), seed=0, note=ignore).eval()
    if recipe.task is Task.TRANSCRIPTION:
        with library_errors("transcribe the test set"):
            return list(_transcribe(model, folder, recipe, rows))
    options = TrainingOptions()  # the export holds the job's limits
    preprocessor = finetuning.preprocessor_of(recipe.task)(model, folder, recipe.columns, options, ignore)
    with library_errors("run the model on the test set"):
        runner = _Runner(recipe, preprocessor, preprocessor.prepare())
        return [runner.predict(row) for row in rows]


def _transcribe(model: Any, folder: Path, recipe: TransformersRecipe, rows: Iterator[Row]) -> Iterator[Prediction]:
    """Score what the model writes by itself. Its loss, given the true earlier words, would hide that it rambles."""
    from hydra_node.models.huggingface.tasks import whisper

    [recording] = with_role(recipe.columns, "input")
    [transcript] = with_role(recipe.columns, "completion")
    transcribe = whisper.transcriber(model, folder)
    for row in rows:
        counts = count_errors(row[transcript.name], transcribe(row[recording.name]))
        yield counts if counts.words else None


@dataclass(frozen=True)
class _Runner:
    """Runs a transformers model on one sample at a time, so that a result depends on no other row."""

    recipe: TransformersRecipe
    preprocessor: Any
    feeds: Sequence[Feed]

    def predict(self, row: Row) -> Prediction:
        for label in with_role(self.recipe.columns, "label"):
            return self._classify(row | {label.name: 0})  # its own class may be one that the model lacks
        return self._score(row)

    def _classify(self, row: Row) -> str | None:
        model = self.preprocessor.model
        for batch in self._batches(row):
            return str(model.config.id2label[int(self.preprocessor.logits(model, batch).argmax())])
        return None

    def _score(self, row: Row) -> float | None:
        results = [self.preprocessor.loss(self.preprocessor.model, batch) for batch in self._batches(row)]
        if not results:
            return None
        loss = sum(float(each["loss"]) for each in results)
        if not math.isfinite(loss):
            raise UnsupportedModelError("the model's output is not finite", remedy="train it with a lower `lr`")
        targets = sum(float(each.get("targets", 1)) for each in results)
        return loss / targets

    def _batches(self, row: Row) -> Iterator[dict[str, torch.Tensor]]:
        for sample in self.preprocessor.encode(row):
            yield {
                each.name: torch.tensor(np.array([sample[each.name]]), dtype=_TYPES[each.dtype]) for each in self.feeds
            }
