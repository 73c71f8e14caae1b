"""What every kind of model is reduced to before it is traced: a module, a loss for each sample, and stored samples.

The sponsor tokenizes texts and decodes images once. Trainers and validators read the resulting numbers, so their
gradients do not depend on the versions of tokenizers and image codecs, and invalid rows are found before the escrow.
"""

import contextlib
from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.exact.tracing import Loss
from hydra_node.compute.fidelity.layer_checks import UntrainedStatisticsError
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.splitting import Split
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.hyperparameters import Defaults
from hydra_node.models.options import ANOTHER_MODEL
from hydra_node.models.recipe import ModelSize, Recipe, TransformersRecipe

IGNORE_INDEX = -100
"""The label of a token that does not count toward the loss."""


class FrozenEmbeddings(NamedTuple):
    """A pretrained model's mean last hidden state for some rows, on which a free classifier can be fitted.

    Attributes:
        rows: The indices of the rows in the sponsor's dataset, of shape (N,).
        values: The embeddings, of shape (N, width).
        inverse_penalty: The `C` of the logistic regression that cross-validation on the training rows has preferred.
        probe: The weight (classes, width) and the bias (classes,) of that regression, if it was fitted on all training
            rows among `rows`, and numbers its classes as the dataset does.
    """

    rows: Indices
    values: NDArray[np.floating]
    inverse_penalty: float
    probe: tuple[NDArray[np.floating], NDArray[np.floating]] | None = None


@dataclass(frozen=True, kw_only=True)
class Draft:
    """A model with its loss, the stored data that it trains on, and its schedule.

    Attributes:
        module: The model with its initial weights, in the mode in which it trains.
        loss: The loss of each sample.
        dataset: CID of the preprocessed samples.
        feeds: The columns of `dataset` that `loss` reads.
        schedule: The spec fields that `hyperparameters.schedule` returns.
        defaults: The hyperparameters from which `schedule` was made.
        provenance: The fields of the spec's `provenance`.
        recipe: How export rebuilds the model.
        lengths: The length of each sample in `dataset`; empty without sequences.
        reads_padding: Whether the model hears a sample's padding by design, as Whisper does. Each sample is then a
            micro-batch of its own, so that its own length selects its bucket, and its neighbors do not change its loss.
        targets_per_sample: The mean number of labels or tokens over which a sample's loss is summed. Dividing by this
            constant gives all tokens the same weight, however a step is divided among trainers.
        files: Further files that export needs, such as a config and a tokenizer, by name.
        split: Which of the sponsor's rows are held out. Its `validation` has only the rows that the job scores.
        embeddings: What a pretrained classifier computes for some of the sponsor's rows before it is trained.
        other_sizes: For speech, what the job would take with each usual size of the model.
    """

    module: nn.Module
    loss: Loss
    dataset: Cid
    feeds: Sequence[Feed]
    schedule: Mapping[str, Any]
    defaults: Defaults
    provenance: Mapping[str, Any]
    recipe: Recipe
    lengths: Sequence[int] = ()
    reads_padding: bool = False
    targets_per_sample: float = 1.0
    files: Mapping[str, bytes] = field(default_factory=dict)
    split: Split | None = None
    embeddings: FrozenEmbeddings | None = None
    other_sizes: Sequence[ModelSize] = ()


@contextlib.contextmanager
def explain_unsupported_model(drafted: Draft) -> Iterator[None]:
    """Refuse a transformers model by its type, and without advice to change code that the sponsor did not write."""
    if not isinstance(drafted.recipe, TransformersRecipe):
        yield
        return
    from hydra_node.compute.pretrained import library_errors  # importing transformers takes seconds

    model: Any = drafted.module
    try:
        with library_errors("run it"):
            yield
    except UntrainedStatisticsError:
        raise  # its remedy needs no change to the code
    except UnsupportedModelError as error:
        if isinstance(error.__cause__, OSError | MemoryError):
            raise error.__cause__ from None  # this machine is at fault, and not the model
        raise type(error)(
            f"cannot train this {model.config.model_type} model: {error.what}", remedy=ANOTHER_MODEL
        ) from error


def store_samples(
    ipfs: IpfsClient, feeds: Sequence[Feed], samples: Iterator[Row], license_name: str
) -> tuple[Cid, Sequence[int]]:
    """Store at least one sample, and return the `dataset` and the `lengths` of a draft.

    A sample has a number, a list or an array for each feed. Further numbers are stored, but not trained on.
    """
    first = next(samples)
    columns = {name: Column(name, "number", "unused") for name in first}
    for feed in feeds:
        if feed.is_sequence:
            columns[feed.name] = Column(feed.name, "tokens")
        else:
            is_bytes = feed.dtype == "float32" and np.asarray(first[feed.name]).dtype == np.uint8
            dtype = "uint8" if is_bytes else feed.dtype
            columns[feed.name] = Column(feed.name, "array", shape=feed.shape or (1,), dtype=dtype)
    sequences = [feed.name for feed in feeds if feed.is_sequence]
    lengths = array("I")

    def rows() -> Iterator[Row]:
        for sample in chain([first], samples):
            if sequences:
                lengths.append(max(len(sample[name]) for name in sequences))
            shaped = {feed.name: np.atleast_1d(sample[feed.name]) for feed in feeds}
            yield sample | shaped | {name: np.ravel(sample[name]) for name in sequences}

    return sharded.write(ipfs, list(columns.values()), rows(), license_name=license_name), lengths


def count_trainable(module: nn.Module) -> int:
    """Return the number of values in the parameters that require grad."""
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)


def classification_loss(logits: Tensor, labels: Tensor) -> dict[str, Tensor]:
    """Return the `loss` (B,) in nats of `logits` (B, classes) for `labels` (B,), and which are `correct` (B,)."""
    return {
        "loss": functional.cross_entropy(logits, labels, reduction="none"),
        "correct": (logits.argmax(dim=1) == labels).float(),
    }


def token_loss(logits: Tensor, labels: Tensor) -> dict[str, Tensor]:
    """Sum the cross-entropy over each sample's tokens, skipping labels equal to IGNORE_INDEX.

    Args:
        logits: Shape (B, length, vocabulary).
        labels: Shape (B, length).

    Returns:
        The `loss` in nats, the number of `correct` predictions and the number of `targets`, each of shape (B,).
    """
    losses = functional.cross_entropy(
        logits.flatten(0, 1), labels.flatten(), reduction="none", ignore_index=IGNORE_INDEX
    )
    return {
        "loss": losses.view_as(labels).sum(dim=1),
        "correct": (logits.argmax(dim=2) == labels).float().sum(dim=1),
        "targets": (labels != IGNORE_INDEX).float().sum(dim=1),
    }
