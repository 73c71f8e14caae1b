"""Fit a classifier's output layer on the frozen model's features before fine-tuning begins.

A random output layer takes most of a short job to learn, and meanwhile its gradients distort the pretrained features
(Kumar et al. 2022, arXiv 2202.10054). The same pass over the data gives the embeddings for the job's baseline.
"""

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from threadpoolctl import threadpool_limits
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils.flop_counter import FlopCounterMode

from hydra_node.compute.data.feeds import MAX_INT32, collate
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import LazySamples, Samples, SampleSource
from hydra_node.compute.fidelity import eager
from hydra_node.compute.spec import EngineSpec
from hydra_node.datasets import sharded
from hydra_node.events import with_progress
from hydra_node.models.buckets import MIN_LENGTH
from hydra_node.models.draft import Draft, FrozenEmbeddings, count_trainable
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.linear_probe import (
    FOLDS,
    TEMPERATURE,
    Floats,
    LinearLayer,
    LinearProbe,
    distill,
    fit_probe,
)
from hydra_node.models.options import Note

MAX_FITTED, MAX_SCORED = 4096, 1000  # samples
MAX_OPERATIONS = 10**13
"""The most floating-point operations to spend on the features to which a classifier's output layer is fitted.

They take about a minute on a laptop, and determine how many samples are used. A limit in seconds would make the result
vary between runs.
"""
MIN_SAMPLES_PER_CLASS = 2  # on average
_SORTED_TEXTS = 512
_TOKENS_AT_ONCE = 1024
_PHOTOS_AT_ONCE = 4
_PREFERS_ONEDNN = torch.backends.cpu.get_cpu_capability() == "AVX512" and torch.backends.mkldnn.is_available()  # type: ignore[no-untyped-call]


class _CannotFitError(Exception):
    """The model or the data does not allow a fit. The job can still train from a random output layer."""


class _OneDnnProducts(TorchFunctionMode):
    """Runs linear layers in oneDNN if the processor has AVX-512.

    torch's default, MKL, can take twice as long on AMD's processors. With only AVX2, MKL is the faster of the two.
    """

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func is functional.linear and not kwargs and _PREFERS_ONEDNN and args[0].dim() > 1:
            weight, *bias = (each.detach().float() for each in args[1:] if each is not None)
            return functional.linear(args[0].float().to_mkldnn(), weight, *bias).to_dense()
        return func(*args, **kwargs or {})


class FrozenOutputs(NamedTuple):
    """The inner values that a pretrained classifier computes for N samples before fine-tuning, and their labels.

    Attributes:
        embeddings: The mean of the last hidden state over tokens or positions, of shape (N, width).
        features: The input of the output layer, of shape (N, features). Most text models take it from one token.
        labels: The samples' classes, of shape (N,).
    """

    embeddings: Floats
    features: Floats
    labels: Indices


def warm_start(
    model: Any, drafted: Draft, data: sharded.DatasetReader, note: Note, *, keeps_head: bool
) -> FrozenEmbeddings | None:
    """Initialize a classifier's output layer in place, by a linear fit on the frozen model's features of training rows.

    Args:
        model: The transformers model inside `drafted.module`.
        drafted: A job that predicts one class or one number for each sample.
        data: The draft's stored samples.
        note: Receives progress, and the reason if nothing is fitted.
        keeps_head: Whether an earlier training has fitted the layer. It then stays, and only the baseline is fitted.

    Returns:
        The embeddings of the fitted samples and of the validation samples, with their positions in `data` as `rows`.
        None if the model or the data allows no fit.
    """
    try:
        return _fit(model, drafted, data, note, keeps_head=keeps_head)
    except _CannotFitError as error:
        note(f"the output layer is not fitted before training: {error}")
        return None


def _fit(model: Any, drafted: Draft, data: sharded.DatasetReader, note: Note, *, keeps_head: bool) -> FrozenEmbeddings:
    samples = _samples_of(drafted, data)
    classes = model.config.num_labels
    affordable = int(MAX_OPERATIONS / mean_operations(model, drafted, data))
    training_rows, validation_rows = _choose_rows(drafted, len(data), affordable)
    if len(training_rows) < max(FOLDS, MIN_SAMPLES_PER_CLASS * classes):
        raise _CannotFitError(f"{len(training_rows):,} samples are too few for {classes:,} classes")

    note(f"running the model on {len(training_rows):,} samples, to fit a baseline")
    train = _run_frozen(model, drafted, samples, training_rows)
    if not all(np.isfinite(each).all() and each.any() for each in (train.embeddings, train.features)):
        raise _CannotFitError("the model's features are zero or not finite")
    layer = base_model.output_layer(model)
    with threadpool_limits(1):  # sums depend on the threads, and a local run resumes only with the same weights
        baseline = fit_probe(train.embeddings, train.labels, classes)
        if not (keeps_head or drafted.estimate):
            scores = _best_scores(train, baseline)
            if classes > 1 and any(each.requires_grad for each in base_model.backbone_parameters(model)):
                scores /= TEMPERATURE
            _assign(layer, distill(train.features, scores, has_bias=layer.bias is not None))
    embeddings = [train.embeddings]
    if len(validation_rows):
        embeddings.append(_run_frozen(model, drafted, samples, validation_rows).embeddings)
    rows = np.concatenate([training_rows, validation_rows])
    # An inherited output layer may number the classes differently, and a regression has seen standardized labels.
    probe = None if keeps_head or classes == 1 else baseline.layer
    return FrozenEmbeddings(rows, np.concatenate(embeddings), baseline.inverse_penalty, probe)


def _run_frozen(model: Any, drafted: Draft, samples: SampleSource, rows: Indices) -> FrozenOutputs:
    """Run `model` in torch on at least one of the `samples`, and return the outputs in the order of `rows`."""
    positions: list[int] = []
    outputs = []
    # Untrained LoRA adapters add exactly zero, but would take an eighth of the time.
    without_adapters = getattr(drafted.module, "disable_adapter", contextlib.nullcontext)
    with without_adapters(), _OneDnnProducts():
        for places, batch in _batches(drafted, samples, rows):
            positions.extend(places)
            outputs.append(_forward(model, drafted, batch))
    order = np.argsort(positions)
    return FrozenOutputs(*(np.concatenate(parts)[order] for parts in zip(*outputs, strict=True)))


def _best_scores(train: FrozenOutputs, baseline: LinearProbe) -> Floats:
    """Return the logits of the better of two linear probes: the one on the embeddings, or one on the layer's inputs."""
    direct = fit_probe(train.features, train.labels, classes=len(baseline.layer.bias))
    if direct.loss < baseline.loss:
        return direct.layer.logits(train.features)
    return baseline.layer.logits(train.embeddings)


def _assign(layer: Any, fitted: LinearLayer) -> None:
    layer.weight.detach().copy_(torch.from_numpy(fitted.weight))
    if layer.bias is not None:
        layer.bias.detach().copy_(torch.from_numpy(fitted.bias))


def _samples_of(drafted: Draft, data: sharded.DatasetReader) -> SampleSource:
    return LazySamples(len(data), lambda rows: collate(drafted.feeds, MAX_INT32, data.columns, data.take(rows)))


def mean_operations(model: Any, drafted: Draft, data: sharded.DatasetReader) -> float:
    """Return the floating-point operations of a forward pass on an average sample of `data`."""
    first = _samples_of(drafted, data).take(np.zeros(1, np.int64))
    with FlopCounterMode(display=False) as counter:
        _forward(model, drafted, first)
    operations: float = max(1, counter.get_total_flops())
    if first.lengths is not None:
        mean_length = sum(drafted.lengths) / len(drafted.lengths)
        operations *= mean_length / max(MIN_LENGTH, int(first.lengths[0]))
    return operations


def _choose_rows(drafted: Draft, size: int, affordable: int) -> tuple[Indices, Indices]:
    """Return the rows that the job trains on first, and some held-out rows."""
    spec = EngineSpec.make(dataset=str(drafted.dataset), parameters=count_trainable(drafted.module), **drafted.schedule)
    train, validation = LazySamples(size, lambda rows: Samples({"row": rows})).split(spec)
    scored = validation.first(min(MAX_SCORED, affordable // 5)).read_all()
    drawn = train.draw_first(spec, min(MAX_FITTED, affordable - len(scored), len(train)))
    return np.sort(drawn.tensors["row"]), np.sort(scored.tensors["row"])


def _batches(drafted: Draft, samples: SampleSource, rows: Indices) -> Iterator[tuple[Indices, Samples]]:
    """Yield small batches of similar length, each with the positions of its samples in `rows`."""
    size = _SORTED_TEXTS if drafted.lengths else _PHOTOS_AT_ONCE
    starts = range(0, len(rows), size)
    for start in with_progress(starts, len(starts), "running the pretrained model", "batches"):
        read = samples.take(rows[start : start + size])
        lengths = read.lengths_or_zeros()
        longest_first = np.argsort(-lengths, kind="stable")
        while len(longest_first):
            count = math.ceil(_TOKENS_AT_ONCE / max(1, lengths[longest_first[0]]))
            places, longest_first = np.split(longest_first, [count])
            yield start + places, read.take(places)


def _forward(model: Any, drafted: Draft, samples: Samples) -> FrozenOutputs:
    """Run a classifier on one batch, and capture its hidden states with hooks, which works for every architecture."""
    length = max(MIN_LENGTH, int(samples.lengths_or_zeros().max()))
    batch = {}
    for feed in drafted.feeds:
        values = samples.tensors[feed.name]
        if feed.is_sequence:
            values = feed.pad(values, length)
        batch[feed.name] = torch.tensor(values, dtype=torch.int64 if feed.dtype == "int32" else torch.float32)

    seen: dict[str, Tensor] = {}
    backbone = base_model.backbone_of(model)
    layer = base_model.output_layer(model)
    with (
        backbone.register_forward_hook(lambda _, inputs, output: seen.update(hidden=output[0])),
        layer.register_forward_hook(lambda _, inputs, output: seen.update(features=inputs[0], scores=output)),
        model.register_forward_hook(lambda _, inputs, output: seen.update(logits=output.logits)),
        torch.no_grad(),
        eager.graph_precision(draws=None),
    ):
        drafted.loss(model, batch)

    features = _select_features(seen)
    embeddings = average_positions(seen.get("hidden", features), samples.lengths)
    # Copies, because a view of one token would keep the hidden states of all.
    return FrozenOutputs(embeddings.numpy().copy(), features.numpy().copy(), batch["label"].numpy())


def _select_features(seen: Mapping[str, Tensor]) -> Tensor:
    """Return the output layer's inputs (B, features) from which it computed the logits. Raises _CannotFitError."""
    logits = seen["logits"]
    if "scores" in seen and seen["scores"].shape[-1] == logits.shape[-1]:
        # A decoder scores every token, and then selects one.
        scores = seen["scores"].reshape(len(logits), -1, logits.shape[-1])
        is_found, selected = (scores == logits[:, None]).all(dim=2).max(dim=1)
        if is_found.all():
            return seen["features"].reshape(*scores.shape[:2], -1)[torch.arange(len(logits)), selected]
    raise _CannotFitError("the model's scores are not those of its last linear layer")


def average_positions(hidden: Tensor, lengths: Indices | None) -> Tensor:
    """Average a model's hidden states over tokens or pixels, to get one embedding (B, width) for each sample.

    `hidden` has the shape (B, tokens, width) or (B, width, ...). With `lengths`, each text's padding is left out.
    """
    if hidden.dim() != 3:
        return hidden.reshape(*hidden.shape[:2], -1).mean(dim=2)
    if lengths is None:
        return hidden.mean(dim=1)
    return torch.stack([states[:length].mean(dim=0) for states, length in zip(hidden, lengths, strict=True)])
