"""Run an exported model on rows, which are preprocessed by the same code that prepared the model's training."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets import audio
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation.metrics import UNSCORED, Metric, Prediction, predict_label
from hydra_node.evaluation.orthography import Orthography
from hydra_node.evaluation.transcripts import count_character_errors
from hydra_node.models import builtin
from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel
from hydra_node.models.exported.ngrams import MAX_NGRAM_CHARACTERS
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import NetworkRecipe, Task, TransformersRecipe

_BATCH_ROWS = 64
_BATCH_VALUES = 512  # the tokens that a classifier reads at once. A photo exceeds this, and runs alone
_TYPES = {"int32": torch.int64, "float32": torch.float32}
_OPENING_TOKENS = 16  # of a plain text, which serve as the prompt of an example
_GENERATED_TOKENS = 40

KnownRecipe = NetworkRecipe | TransformersRecipe
"""The description of a model that Hydra can run on rows by itself: a built-in network or a transformers model.

A sponsor's own module can be run only by the sponsor's own code.
"""


def metric_of(recipe: KnownRecipe) -> Metric:
    """Return the metric by which a model's task is judged."""
    if isinstance(recipe, NetworkRecipe):
        return Metric.RMSE if recipe.output_scaling else Metric.ACCURACY
    if recipe.task is Task.TRANSCRIPTION:
        return Metric.CHARACTER_ERROR
    return Metric.BITS_PER_BYTE if recipe.task.generates else Metric.ACCURACY


def predict(
    folder: Path, recipe: KnownRecipe, rows: Iterable[Row], *, classes: Sequence[str] = (), generations: int = 0
) -> list[Prediction]:
    """Run an exported model, trained or baseline, on rows of data, and return its scored answer for each.

    Args:
        folder: The export.
        recipe: The description of the export's task and columns.
        rows: Rows with the recipe's columns.
        classes: The names of the label's classes, if the rows also have classes that the recipe lacks.
        generations: The number of first rows for which a language model also writes a text.

    Raises:
        UnsupportedModelError: The model cannot be loaded or run.
    """
    baseline_model = BaselineModel.read(folder)
    labels = [
        Column(each.name, each.kind, names=tuple(classes or each.names)) for each in with_role(recipe.columns, "label")
    ]
    with torch.no_grad():
        if baseline_model and baseline_model.method is not BaselineMethod.EMBEDDINGS:
            return list(_run_baseline_model(baseline_model, recipe, labels[0], iter(rows)))
        if isinstance(recipe, NetworkRecipe):
            return list(predict_with_network(builtin.load_network(folder), recipe, rows, labels[0]))
        return _run_transformers(folder, recipe, rows, labels, baseline_model, generations=generations)


def predict_with_network(
    module: nn.Module, recipe: NetworkRecipe, rows: Iterable[Row], label: Column | None = None
) -> Iterator[Prediction]:
    """Run one of Hydra's built-in networks, which must be in eval mode, and yield its scored answer for each row.

    `label` is the column to predict, if the rows have other classes than the recipe's own label column.
    """
    label = label or with_role(recipe.columns, "label")[0]
    remaining = iter(rows)
    while batch := list(islice(remaining, _BATCH_ROWS)):
        yield from _score_labels(builtin.predict_rows(module, recipe, batch), batch, label)


def label_of(column: Column, value: Any) -> str | float:
    """Return the class name or the number for which a value of a label column stands."""
    return float(value) if column.kind == "number" else column.names[value]


def text_of(recipe: KnownRecipe, row: Row) -> str:
    """Return the text of a row that a model of character n-grams reads. The texts of a pair are joined."""
    texts = [row[each.name] or "" for each in with_role(recipe.columns, "input") if each.kind == "text"]
    return " ".join(texts)[:MAX_NGRAM_CHARACTERS]


def _score_labels(answers: Sequence[str | float], rows: Sequence[Row], label: Column) -> Iterator[Prediction]:
    for answer, row in zip(answers, rows, strict=True):
        yield predict_label(answer, label_of(label, row[label.name]))


def _run_baseline_model(
    model: BaselineModel, recipe: KnownRecipe, label: Column, rows: Iterator[Row]
) -> Iterator[Prediction]:
    while batch := list(islice(rows, _BATCH_ROWS)):
        if isinstance(recipe, TransformersRecipe):
            features = model.count_ngrams([text_of(recipe, row) for row in batch])
        else:
            features = builtin.features_of(recipe, batch).reshape(len(batch), -1)
        yield from _score_labels(model.predict(features), batch, label)


def _run_transformers(
    folder: Path,
    recipe: TransformersRecipe,
    rows: Iterable[Row],
    labels: Sequence[Column],
    baseline_model: BaselineModel | None,
    *,
    generations: int,
) -> list[Prediction]:
    from hydra_node.compute.pretrained import translate_library_errors  # importing transformers takes seconds
    from hydra_node.models.huggingface import base_model, finetuning

    def ignore(_decision: str) -> None:
        """The sponsor saw these notes when the job was planned."""

    # The folder may be a stranger's. This refuses what `--model` refuses, such as an adapter that imports a module.
    base_model.locate(str(folder), ignore)
    model = base_model.load(folder, recipe.task, labels=(), seed=0, note=ignore).eval()
    if recipe.task is Task.TRANSCRIPTION:
        with translate_library_errors("transcribe the rows"):
            return list(_transcribe(model, folder, recipe, rows))
    options = TrainingOptions()  # the export holds the job's limits
    preprocessor = finetuning.preprocessor_of(recipe.task)(model, folder, recipe.columns, options, ignore)
    with translate_library_errors("run the model on the rows"):
        runner = _Runner(preprocessor, preprocessor.prepare())
        if recipe.task.generates:
            return [runner.score_text(row, generates=index < generations) for index, row in enumerate(rows)]
        return runner.classify(rows, labels[0], baseline_model)


def _transcribe(model: Any, folder: Path, recipe: TransformersRecipe, rows: Iterable[Row]) -> Iterator[Prediction]:
    """Score what the model writes by itself. Its loss, given the true earlier words, would hide that it rambles."""
    from hydra_node.models.exported.recognizer import transcribe
    from hydra_node.models.huggingface.tasks import whisper

    [recording] = with_role(recipe.columns, "input")
    [transcript] = with_role(recipe.columns, "completion")
    processor = whisper.load_processor(model, folder)
    remaining = iter(rows)
    pairs: list[tuple[str, str]] = []
    while batch := list(islice(remaining, _BATCH_ROWS)):
        sounds = [audio.to_waveform(row[recording.name]) for row in batch]
        truths = [row[transcript.name] or "" for row in batch]
        pairs += zip(truths, transcribe(model.float(), processor, sounds), strict=True)
    orthography = Orthography.of(said for said, _ in pairs)
    for said, written in pairs:
        yield Prediction(*count_character_errors(said, written, orthography), written, said)


@dataclass(frozen=True)
class _Runner:
    """Runs a transformers model without padding, so that a result depends on no other row."""

    preprocessor: Any
    feeds: Sequence[Feed]

    def classify(self, rows: Iterable[Row], label: Column, baseline_model: BaselineModel | None) -> list[Prediction]:
        """Predict each row's class with the model's own output layer, or with a `baseline_model` on its embedding.

        Samples of equal length run together, since a single short text takes mostly the time to read the weights.
        """
        truths = []
        answers: dict[int, str | float] = {}
        waiting = defaultdict[int, dict[int, dict[str, Tensor]]](dict)  # samples by their size, and then by their row
        for index, row in enumerate(rows):
            truths.append(label_of(label, row[label.name]))
            # The row's own class may be one that the model lacks.
            if sample := next(self._batches(row | {label.name: 0}), None):
                size = sample["input"].numel()
                waiting[size][index] = sample
                if size * len(waiting[size]) >= _BATCH_VALUES:
                    answers |= self._answer(waiting.pop(size), baseline_model)
        for samples in waiting.values():
            answers |= self._answer(samples, baseline_model)
        return [predict_label(answers[row], truth) if row in answers else UNSCORED for row, truth in enumerate(truths)]

    def _answer(
        self, samples: dict[int, dict[str, Tensor]], baseline_model: BaselineModel | None
    ) -> dict[int, str | float]:
        """Return the predicted class for each of some samples of equal shape, under the same keys."""
        from hydra_node.models.huggingface.base_model import backbone_of
        from hydra_node.models.huggingface.warm_start import average_positions

        model = self.preprocessor.model
        batch = {feed.name: torch.cat([each[feed.name] for each in samples.values()]) for feed in self.feeds}
        hidden: list[Tensor] = []
        with backbone_of(model).register_forward_hook(lambda _, inputs, output: hidden.append(output[0])):
            logits = self.preprocessor.logits(model, batch)
        answers: Sequence[str | float] = [model.config.id2label[each] for each in logits.argmax(dim=1).tolist()]
        if baseline_model:
            answers = baseline_model.predict(average_positions(hidden[0], None).float().numpy())
        return dict(zip(samples, answers, strict=True))

    def score_text(self, row: Row, *, generates: bool) -> Prediction:
        """Count the bits that a language model needs for a row's response or text, and the bytes of that."""
        batches = list(self._batches(row))
        nats = sum(float(self.preprocessor.loss(self.preprocessor.model, batch)["loss"]) for batch in batches)
        if not math.isfinite(nats):
            raise UnsupportedModelError("the model's output is not finite", remedy="train it with a lower `lr`")
        # Nothing predicts the first token of a sample.
        targets = [token for batch in batches for token in batch["label"][0, 1:].tolist() if token != IGNORE_INDEX]
        scored = Prediction(nats / math.log(2), len(self._decode(targets).encode()))
        return self._with_generation(scored, batches[0]) if generates and batches else scored

    def _with_generation(self, scored: Prediction, batch: dict[str, Tensor]) -> Prediction:
        """Let the model continue a sample's prompt or, in a plain text, its first words."""
        tokens = batch["input"][0].tolist()
        labels = batch["label"][0].tolist()
        start = next(index for index, label in enumerate(labels) if label != IGNORE_INDEX)
        if start <= 1:
            start = min(_OPENING_TOKENS, (len(tokens) + 1) // 2)
        prompt = batch["input"][:, :start]
        length = min(start + _GENERATED_TOKENS, self.preprocessor.processor.model_max_length)
        written = self.preprocessor.model.generate(
            input_ids=prompt,
            attention_mask=torch.ones_like(prompt),
            max_new_tokens=length - start,
            max_length=None,
            do_sample=False,
        )
        return scored._replace(
            prompt=self._decode(tokens[:start]),
            answer=self._decode(written[0, start:].tolist()),
            truth=self._decode(tokens[start:length]),
        )

    def _decode(self, tokens: list[int]) -> str:
        tokenizer = self.preprocessor.processor
        return str(tokenizer.decode(tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False))

    def _batches(self, row: Row) -> Iterator[dict[str, Tensor]]:
        for sample in self.preprocessor.encode(row):
            yield {
                each.name: torch.tensor(np.array([sample[each.name]]), dtype=_TYPES[each.dtype]) for each in self.feeds
            }
