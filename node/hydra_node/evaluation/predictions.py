"""Run an exported model on rows, which are preprocessed by the same code that prepared the model's training."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets import audio, languages
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation.metrics import UNSCORED, Metric, Prediction, predict_label
from hydra_node.evaluation.transcripts import score_transcripts
from hydra_node.models import builtin
from hydra_node.models.draft import IGNORE_INDEX
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel
from hydra_node.models.exported.ngrams import MAX_NGRAM_CHARACTERS
from hydra_node.models.huggingface.chat_layout import words_of_user
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import NetworkRecipe, PromptFormat, Task, TransformersRecipe
from hydra_node.models.speech import recognizers

_BATCH_ROWS = 64
_BATCH_VALUES = 512  # the tokens that a classifier reads at once. A photo exceeds this, and runs alone
_TYPES = {"int32": torch.int64, "float32": torch.float32}
_OPENING_TOKENS = 16  # of a plain text, which serve as the prompt of an example
_GENERATED_TOKENS = 40

_Batch = dict[str, Tensor]

KnownRecipe = NetworkRecipe | TransformersRecipe
"""The description of a model that Hydra can run on rows by itself: a built-in network or a transformers model.

A sponsor's own module can be run only by the sponsor's own code.
"""


def metric_of(recipe: KnownRecipe) -> Metric:
    """Return the metric by which a model's task is judged."""
    if recipe.output_scaling:
        return Metric.RMSE
    if isinstance(recipe, NetworkRecipe):
        return Metric.ACCURACY
    if recipe.task is Task.TRANSCRIPTION:
        return Metric.CHARACTER_ERROR
    return Metric.BITS_PER_BYTE if recipe.task.generates and recipe.task is not Task.PREFERENCE else Metric.ACCURACY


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


def predict_samples(
    folder: Path, recipe: KnownRecipe, rows: Iterable[Sequence[Row]], *, generations: int = 0
) -> list[Prediction]:
    """Run a job's trained or untrained model like `predict`, given the job's stored samples of each of the `rows`.

    Validators keep these samples, so the sponsor's own dataset is not needed. The model must not be one for speech.
    """
    with torch.no_grad():
        if isinstance(recipe, NetworkRecipe):
            return list(_run_network_on_samples(builtin.load_network(folder), recipe, (first for [first] in rows)))
        with open_runner(folder, recipe) as runner:
            stored = ([*map(runner.batch_of, samples)] for samples in _in_order(rows))
            if recipe.task.generates:
                return runner.score_texts(stored, generations)
            name_label = runner.preprocessor.name_label
            return runner.classify(((name_label(batch["label"]), batch) for batch, *_ in stored), None)


def _in_order(rows: Iterable[Sequence[Row]]) -> Iterator[list[Row]]:
    """Yield each row's stored samples as they were encoded: in the order of its text, and without padded labels."""
    for samples in rows:
        ordered = sorted(samples, key=lambda sample: sample["part"])
        yield [sample | {"label": sample["label"][: len(sample["input"])]} for sample in ordered]


def _run_network_on_samples(module: nn.Module, recipe: NetworkRecipe, samples: Iterator[Row]) -> Iterator[Prediction]:
    [label] = with_role(recipe.columns, "label")
    while batch := list(islice(samples, _BATCH_ROWS)):
        answers = builtin.predict_features(module, recipe, np.stack([sample["input"] for sample in batch]))
        yield from _score_labels(answers, [{label.name: sample["label"]} for sample in batch], label)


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

    if kind := recognizers.kind_of(recipe):
        transcribe = kind.load(folder)
        with translate_library_errors("transcribe the rows"):
            return _score_speech(transcribe, clips_of(recipe, rows))
    with open_runner(folder, recipe) as runner:
        if recipe.task.generates:
            return runner.score_texts(([*runner.encode(row)] for row in rows), generations)
        name = labels[0].name
        # A row's own class may be one that the model lacks.
        encoded = ((label_of(labels[0], row[name]), next(runner.encode(row | {name: 0}), None)) for row in rows)
        return runner.classify(encoded, baseline_model)


def _ignore(_decision: str) -> None:
    """Drop a note that the sponsor saw when the job was planned."""


def _load_transformers(folder: Path, recipe: TransformersRecipe) -> Any:
    from hydra_node.models.huggingface import base_model, mapped_weights

    # The folder may be a stranger's. This refuses what `--model` refuses, such as an adapter that imports a module.
    base_model.locate(str(folder), _ignore)
    return mapped_weights.stream(base_model.load(folder, recipe.task, labels=(), seed=0, note=_ignore).eval())


@contextmanager
def open_runner(folder: Path, recipe: TransformersRecipe) -> Iterator[ModelRunner]:
    """Load a transformers model with the preprocessor of its task. Failures become UnsupportedModelError."""
    from hydra_node.compute.pretrained import translate_library_errors
    from hydra_node.models.huggingface import finetuning

    model = _load_transformers(folder, recipe)
    options = TrainingOptions()  # the export holds the job's limits
    preprocessor = finetuning.preprocessor_of(recipe.task)(model, folder, recipe.columns, options, _ignore)
    with translate_library_errors("run the model on the rows"):
        yield ModelRunner(preprocessor, preprocessor.prepare())


def clips_of(recipe: KnownRecipe, rows: Iterable[Row]) -> Iterator[tuple[Any, str]]:
    """Yield the waveform and the transcript of each row of a speech model's data."""
    [recording] = with_role(recipe.columns, "input")
    [transcript] = with_role(recipe.columns, "completion")
    return ((audio.to_waveform(row[recording.name]), row[transcript.name] or "") for row in rows)


def _score_speech(transcribe: recognizers.Transcriber, clips: Iterator[tuple[Any, str]]) -> list[Prediction]:
    """Score what the model writes by itself. Its loss, given the true earlier words, would hide that it rambles."""
    truths, written = [], []
    while batch := list(islice(clips, _BATCH_ROWS)):
        truths += [truth for _, truth in batch]
        written += transcribe([sound for sound, _ in batch])
    return score_transcripts(truths, written)


@dataclass(frozen=True)
class ModelRunner:
    """Runs a transformers model without padding, so that a result depends on no other row."""

    preprocessor: Any
    feeds: Sequence[Feed]

    def classify(
        self, rows: Iterable[tuple[str | float, _Batch | None]], baseline_model: BaselineModel | None
    ) -> list[Prediction]:
        """Predict each row's label with the model's own output layer, or with a `baseline_model` on its embedding.

        A row is given as its true label and its sample, which is None if the model cannot read the row.
        Samples of equal length run together, since a single short text takes mostly the time to read the weights.
        """
        truths = []
        answers: dict[int, str | float] = {}
        waiting = defaultdict[int, dict[int, _Batch]](dict)  # samples by their size, and then by their row
        for index, (truth, sample) in enumerate(rows):
            truths.append(truth)
            if sample:
                size = sample["input"].numel()
                waiting[size][index] = sample
                if size * len(waiting[size]) >= _BATCH_VALUES:
                    answers |= self._answer(waiting.pop(size), baseline_model)
        for samples in waiting.values():
            answers |= self._answer(samples, baseline_model)
        return [predict_label(answers[row], truth) if row in answers else UNSCORED for row, truth in enumerate(truths)]

    def _answer(self, samples: dict[int, _Batch], baseline_model: BaselineModel | None) -> dict[int, str | float]:
        """Return the predicted label for each of some samples of equal shape, under the same keys."""
        from hydra_node.models.huggingface.base_model import backbone_of
        from hydra_node.models.huggingface.warm_start import average_positions

        model = self.preprocessor.model
        batch = {feed.name: torch.cat([each[feed.name] for each in samples.values()]) for feed in self.feeds}
        hidden: list[Tensor] = []
        with backbone_of(model).register_forward_hook(lambda _, inputs, output: hidden.append(output[0])):
            logits = self.preprocessor.logits(model, batch)
        answers: Sequence[str | float] = self.preprocessor.answers(logits)
        if baseline_model:
            answers = baseline_model.predict(average_positions(hidden[0], None).float().numpy())
        return dict(zip(samples, answers, strict=True))

    def score_texts(self, rows: Iterable[Sequence[_Batch]], generations: int) -> list[Prediction]:
        """Score a language model on the samples of each row. A small one also writes the first `generations` texts."""
        from hydra_node.models.huggingface.base_model import writes_examples

        generations = generations if writes_examples(self.preprocessor.folder) else 0
        return [self._score_text(batches, generates=index < generations) for index, batches in enumerate(rows)]

    def _score_text(self, batches: Sequence[_Batch], *, generates: bool) -> Prediction:
        """Count the bits that a language model needs for a row's response or text, and the bytes of that."""
        nats = sum(float(self.preprocessor.loss(self.preprocessor.model, batch)["loss"]) for batch in batches)
        if not math.isfinite(nats):
            raise UnsupportedModelError("the model's output is not finite", remedy="train it with a lower `lr`")
        # Nothing predicts the first token of a sample.
        targets = [token for batch in batches for token in batch["label"][0, 1:].tolist() if token != IGNORE_INDEX]
        scored = Prediction(nats / math.log(2), len(self._decode(targets).encode()))
        return self._with_generation(scored, batches[0]) if generates and batches else scored

    def _with_generation(self, scored: Prediction, batch: _Batch) -> Prediction:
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
            prompt=self._words_of_user(tokens[:start]),
            answer=self._decode(written[0, start:].tolist()),
            truth=self._decode(tokens[start:length]),
        )

    def _words_of_user(self, prompt: list[int]) -> str:
        """Return the user's last message in a prompt, without what the chat template and a translator's job add."""
        is_chat = self.preprocessor.prompt_format is PromptFormat.CHAT
        text = words_of_user(self.preprocessor.processor, prompt) if is_chat else self._decode(prompt)
        return text.lstrip().removeprefix(languages.instruction(self.preprocessor.columns))

    def _decode(self, tokens: list[int]) -> str:
        tokenizer = self.preprocessor.processor
        return str(tokenizer.decode(tokens, skip_special_tokens=True, clean_up_tokenization_spaces=False))

    def encode(self, row: Row) -> Iterator[_Batch]:
        """Yield each sample that the model's preprocessor makes of a row, as a batch of one."""
        return map(self.batch_of, self.preprocessor.encode(row))

    def batch_of(self, sample: Row) -> _Batch:
        """Return a batch of one sample. A stored sample holds a single number as an array, which is undone."""
        batch = {}
        for feed in self.feeds:
            values = torch.tensor(np.array([sample[feed.name]]), dtype=_TYPES[feed.dtype])
            batch[feed.name] = values if feed.is_sequence else values.view(1, *feed.shape)
        return batch
