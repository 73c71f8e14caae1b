"""`Draft`, the common form of every model before it is traced, and the losses that several kinds of model share.

The sponsor tokenizes texts and decodes images once. Trainers and validators read the resulting numbers, so their
gradients do not depend on the versions of tokenizers and image codecs, and invalid rows are found before anybody pays.
"""

import contextlib
import math
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.engine.manifest import Bucket
from hydra_node.compute.exact.tracing import Loss, Stack
from hydra_node.compute.fidelity.layer_checks import UntrainedStatisticsError
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.lineage import Lineage
from hydra_node.datasets.splitting import Split
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models.estimates import SampleCounts
from hydra_node.models.hyperparameters import Defaults
from hydra_node.models.options import ANOTHER_MODEL
from hydra_node.models.recipe import Recipe, TransformersRecipe, Variant

IGNORE_INDEX = -100
"""The label of a token that does not count toward the loss."""


class FrozenEmbeddings(NamedTuple):
    """The embeddings that a pretrained classifier computes for some rows before training, used to fit the baseline.

    An embedding is the mean of the model's last hidden state over the tokens or positions of one row. The baseline is a
    logistic regression on these embeddings, which the trained model has to beat.

    Attributes:
        rows: The indices of the rows in the sponsor's dataset, of shape (N,).
        values: The embeddings, of shape (N, width).
        inverse_penalty: The regression's regularization (scikit-learn's `C`), chosen by cross-validation on the
            training rows.
        probe: The regression's weight (classes, width) and bias (classes,), fitted on all training rows among `rows`.
            None if the model keeps its earlier classification head, whose order of classes may differ from the
            dataset's.
    """

    rows: Indices
    values: NDArray[np.floating]
    inverse_penalty: float
    probe: tuple[NDArray[np.floating], NDArray[np.floating]] | None = None


@dataclass(frozen=True, kw_only=True)
class Draft:
    """Everything that is needed to compile a training job: a model, its loss, its preprocessed samples and a schedule.

    Attributes:
        module: The model with its initial weights, in the mode (train or eval) in which it is trained.
        loss: Computes the loss of each sample from the module and a batch.
        dataset: The CID of the preprocessed samples.
        feeds: The names, types and shapes of the columns of `dataset` that `loss` reads.
        schedule: The optimizer, batch size, steps and other fields of the job's spec, from `hyperparameters.schedule`.
        defaults: The default hyperparameters from which `schedule` was made.
        provenance: Where the model and the data come from, as the fields of the spec's `provenance`.
        recipe: How an export rebuilds the model from its tensors.
        lengths: The length of each sample in `dataset`. It is empty if the samples have no sequences.
        reads_padding: Whether the model's output depends on a sample's padding by design, as Whisper's does. Each
            sample is then a micro-batch of its own, so that other samples cannot change its padding and its loss.
        micro_batch: The most samples with sequences in a micro-batch, unless the sponsor says otherwise.
        targets_per_sample: The mean number of labels or tokens over which a sample's loss is summed. Dividing by this
            constant gives all tokens the same weight, however a step is divided among trainers.
        files: Further files that an export needs, such as a config and a tokenizer, by name.
        split: Which of the sponsor's rows are held out. Its `validation` has only the rows that the job scores.
        sample_rows: For each sample in `dataset`, the index of the sponsor's row from which it was made.
        embeddings: For a pretrained classifier, what it computes for some of the sponsor's rows before training.
        variants: For speech, this job and the other usual ways to train on its data.
        buckets: The shapes of the micro-batches, if the model needs particular ones.
        aimed_bytes: The memory within which the job's program should stay even on a large machine.
        estimate: If the draft is only an estimate, the numbers of samples in the job itself. See `estimates`.
        is_proven: Whether Hydra's own tests compare the traced gradient of this architecture with PyTorch's.
        is_shapes_only: Whether this is an estimate whose module has only placeholders for its weights.
        stack: The module's equal layers, if a few of them can be traced and checked in place of all.
        defers_baseline: Whether this is an estimate that leaves it to the job to fit a baseline.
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
    micro_batch: int | None = None
    targets_per_sample: float = 1.0
    files: Mapping[str, bytes] = field(default_factory=dict)
    split: Split | None = None
    sample_rows: Iterable[int] = ()
    embeddings: FrozenEmbeddings | None = None
    variants: Sequence[Variant] = ()
    buckets: Sequence[Bucket] = ()
    aimed_bytes: float = math.inf
    estimate: SampleCounts | None = None
    is_proven: bool = False
    is_shapes_only: bool = False
    stack: Stack | None = None
    defers_baseline: bool = False


@contextlib.contextmanager
def explain_unsupported_model(drafted: Draft) -> Iterator[None]:
    """Reword errors from running or tracing a transformers model, so that they name its architecture.

    The usual remedy of such an error is to change the model's code, which a sponsor who only named a pretrained model
    did not write. The new remedy is to choose another model. Errors of any other kind of model pass unchanged.
    """
    if not isinstance(drafted.recipe, TransformersRecipe):
        yield
        return
    from hydra_node.compute.pretrained import translate_library_errors  # importing transformers takes seconds

    model: Any = drafted.module
    try:
        with translate_library_errors("run it"):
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
    ipfs: Blocks, feeds: Sequence[Feed], samples: Iterator[Row], license_name: str, lineage: Lineage | None = None
) -> tuple[Cid, Sequence[int]]:
    """Store a job's preprocessed samples as a dataset in IPFS.

    Args:
        ipfs: The node that stores the dataset.
        feeds: The fields that the loss reads.
        samples: At least one sample, with a number, a list or an array for each feed. Further fields must be numbers,
            which are stored but not trained on.
        license_name: The license of the data.
        lineage: Who gave the data, so that a withdrawal finds the samples.

    Returns:
        The dataset's CID, and the length of each sample. There are no lengths if no feed is a sequence.
    """
    first = next(samples)
    columns = {name: Column(name, "number", "unused") for name in first}
    for feed in feeds:
        if feed.is_sequence:
            columns[feed.name] = Column(feed.name, "tokens")
        else:
            # Pixels stay bytes, which take a quarter of the space. They become floats when a batch is read.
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

    return sharded.write(ipfs, list(columns.values()), rows(), license_name=license_name, lineage=lineage), lengths


def count_trainable(module: nn.Module) -> int:
    """Return a module's number of trainable weights, counting every element of the parameters that require grad."""
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)


def classification_loss(logits: Tensor, labels: Tensor) -> dict[str, Tensor]:
    """Compute the per-sample cross-entropy of `logits` (B, classes) for the class indices `labels` (B,).

    Returns:
        The "loss" in nats, and "correct", which is 1 where the likeliest class is the label. Both have the shape (B,).
    """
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
