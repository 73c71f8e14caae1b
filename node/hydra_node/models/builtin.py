"""Hydra's own small networks, `mlp` and `cnn`, which train from scratch on tables, arrays or small images.

Start at `draft`. `exported.small_model` repeats the layers in NumPy, and `exported.onnx_model` in ONNX, so a change to
a layer must be made there too. The `mlp` for a table is defined in the package `tables`.
"""

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import split_order
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import feature_shape, never_missing, one_hot_ranges, to_features
from hydra_node.datasets.splitting import describe_split, split_dataset
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models.draft import Draft, classification_loss, count_trainable
from hydra_node.models.estimates import ROWS_PER_CLASS, RowSample, SampleCounts, job_schedule
from hydra_node.models.exported.weights import CNN_CHANNELS, MAX_FEATURES, MLP_WIDTH, count_outputs, read_network
from hydra_node.models.extreme_numbers import with_usual_scales, without_extreme_labels
from hydra_node.models.hyperparameters import FROM_SCRATCH, mlp_defaults, scored_rows, table_defaults
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions, class_names
from hydra_node.models.recipe import NetworkRecipe, SmallModel
from hydra_node.models.sample_order import open_spool
from hydra_node.models.tables.network import TableNetwork, build_table_network, table_loss

_READ_VALUES = 1 << 20
_OUTPUT_SCALE = 0.1
# Limits on the rows to which a table's encoding is fitted.
_MAX_SAMPLED_ROWS = 20_000
_MAX_SAMPLED_VALUES = 4_000_000
_ESTIMATED_ROWS = 12_000


def build(network: SmallModel, shape: tuple[int, ...], classes: int) -> nn.Module:
    """Build an untrained `mlp` or `cnn` that maps images (N, *shape) to logits (N, classes).

    Raises:
        InvalidRequestError: A `cnn` is requested, and `shape` is not that of an image.
    """
    if network is SmallModel.MLP:
        layers = [nn.Flatten(), nn.Linear(math.prod(shape), MLP_WIDTH), nn.ReLU(), nn.Linear(MLP_WIDTH, classes)]
    else:
        layers = _convolutional_layers(shape, classes)
    for layer in layers:
        if isinstance(layer, nn.Linear | nn.Conv2d):
            # torch's default initialization is too small for a stack of ReLUs.
            nn.init.kaiming_uniform_(layer.weight, nonlinearity="relu")
    if network is SmallModel.MLP:
        # Large initial logits are confident guesses, which a short job cannot unlearn. With zeros, the first gradient
        # would not reach the hidden layer, and the plan's comparison with PyTorch would say nothing about it.
        for parameter in layers[-1].parameters():
            parameter.detach().mul_(_OUTPUT_SCALE)
    return nn.Sequential(*layers)


def _convolutional_layers(shape: tuple[int, ...], classes: int) -> list[nn.Module]:
    if len(shape) not in (2, 3) or min(shape[-2:]) < 2:
        raise InvalidRequestError(
            f"a cnn cannot read features of shape {list(shape)}",
            expected="(height, width) or (channels, height, width)",
            remedy="use --model mlp",
        )
    channels = math.prod(shape[:-2])
    height, width = shape[-2:]
    layers: list[nn.Module] = [nn.Flatten(), nn.Unflatten(1, (channels, height, width))]
    for inputs, outputs in pairwise((channels, *CNN_CHANNELS)):
        layers += [nn.Conv2d(inputs, outputs, kernel_size=3, padding=1), nn.ReLU()]
    return [*layers, nn.MaxPool2d(2), nn.Flatten(), nn.Linear(CNN_CHANNELS[-1] * (height // 2) * (width // 2), classes)]


def network_loss(module: nn.Module, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's cross-entropy, and whether it is classified correctly, for a network on images.

    The `batch` has the features under "input" and the class indices under "label".
    """
    return classification_loss(module(batch["input"]), batch["label"])


def draft(
    ipfs: Blocks,
    network: SmallModel,
    data: sharded.DatasetReader,
    options: TrainingOptions,
    note: Note,
    *,
    is_estimate: bool = False,
) -> Draft:
    """Prepare a job that trains a built-in network: build the network, and store the data as normalized features.

    Args:
        ipfs: The node that stores the preprocessed samples.
        network: The kind of network.
        data: The source dataset.
        options: The sponsor's choices.
        note: Receives messages for the sponsor about rows that are not used.
        is_estimate: Whether a sample may stand for the rows of a large dataset.

    Raises:
        InvalidRequestError: The data or the options do not suit the network, or a feature is not finite.
        InvalidDataError: A value does not fit its column.
    """
    _check_request(network, data, options)
    shape = feature_shape(data.used_columns())
    is_table = network is SmallModel.MLP and len(shape) == 1
    is_regression = is_table and any(label.kind == "number" for label in with_role(data.columns, "label"))
    if is_regression:
        outputs = 1
        label = Column("label", "number", "label")
        label_feed = Feed(name="label", dtype="float32")
    else:
        label = Column("label", "category", "label", class_names(data.columns))
        outputs = len(label.names)
        label_feed = Feed(name="label", dtype="int32", minimum=0, maximum=outputs - 1)

    columns = [Column("input", "array", shape=shape, dtype="float32"), label]
    image_defaults = mlp_defaults(math.prod(shape)) if network is SmallModel.MLP else FROM_SCRATCH
    defaults = table_defaults(len(data)) if is_table else image_defaults
    split = split_dataset(data, options.validation_split)
    used, split = without_extreme_labels(data, with_usual_scales(data, data.used_columns()), split, note)
    scored = split.validation[: scored_rows(options, defaults)]
    for line in describe_split(split, len(scored)):
        note(line)
    limit = max(min(_ESTIMATED_ROWS, _MAX_SAMPLED_VALUES // math.prod(shape)), ROWS_PER_CLASS * outputs)
    chosen = RowSample.draw(split.training, scored, limit if is_estimate else None)
    if chosen.is_partial:
        note(chosen.describe())
    with open_spool() as spool:
        for index, sample in _encode_rows(data, used, np.union1d(chosen.training, chosen.held_out), shape):
            spool.add(index, [sample])
        ordered = spool.arrange(chosen.held_out, options.seed)
        lineage = data.lineage.for_samples()
        dataset = sharded.write(ipfs, columns, ordered.samples, license_name=data.license_name, lineage=lineage)

    module: nn.Module
    with seeded(options.seed):
        if is_table:
            features, labels = _sample_training(sharded.open_dataset(ipfs, dataset), ordered.held_out, options.seed)
            one_hot = one_hot_ranges(data.used_columns())
            module, trees = build_table_network(features, labels, one_hot, outputs=outputs, rows=len(split.training))
            recipe = NetworkRecipe(network, used, module.layout)
            if trees and not (options.lr or options.steps or options.epochs):
                defaults = table_defaults(len(data), trees.estimate_signal(features, labels))
        else:
            module = build(network, shape, outputs)
            recipe = NetworkRecipe(network, used)
    stored = SampleCounts(len(ordered.rows) - ordered.held_out, ordered.held_out)
    job = chosen.extrapolate(stored)
    return Draft(
        module=module,
        loss=table_loss if is_table else network_loss,
        dataset=dataset,
        feeds=[Feed(name="input", dtype="float32", shape=shape), label_feed],
        defaults=defaults,
        schedule=job_schedule(options, defaults, job, stored, count_trainable(module)),
        provenance={"description": network.value, "dataset": str(data.cid), "data_terms": data.lineage.terms},
        recipe=recipe,
        split=dataclasses.replace(split, training=chosen.training, validation=chosen.held_out),
        sample_rows=ordered.rows,
        estimate=job if chosen.is_partial else None,
    )


def _check_request(network: SmallModel, data: sharded.DatasetReader, options: TrainingOptions) -> None:
    if any((options.task, options.lora, options.head_only, options.max_length, options.image_size)):
        raise InvalidRequestError("--task, --lora, --head-only, --max-length and --image-size need a pretrained model")
    for column in with_role(data.columns, "input"):
        if column.kind in ("text", "messages"):
            raise InvalidRequestError(
                f"--model {network.value} cannot learn from the text in column {column.name!r}",
                remedy="use a pretrained text model, or leave the column out with --drop",
            )
    features = math.prod(feature_shape(data.used_columns()))
    if features > MAX_FEATURES:
        raise InvalidRequestError(f"a row has {features:,} features", expected=f"at most {MAX_FEATURES:,}")


def _encode_rows(
    data: sharded.DatasetReader, columns: Sequence[Column], chosen: Indices, shape: tuple[int, ...]
) -> Iterator[tuple[int, Row]]:
    """Yield the index and the sample of each `chosen` row, whose features have the given `shape`."""
    inputs = with_role(columns, "input")
    label_name = with_role(data.columns, "label")[0].name
    step = max(1, min(4096, _READ_VALUES // math.prod(shape)))
    for start in range(0, len(chosen), step):
        indices = chosen[start : start + step].tolist()
        rows = data.take(indices)
        with np.errstate(over="ignore", invalid="ignore"):
            features = to_features(inputs, rows)
        for index, values, row in zip(indices, features, rows, strict=True):
            label = row[label_name]
            if label is None or not math.isfinite(label):
                raise InvalidDataError(f"row {index + 1:,} has no valid label", remedy="correct or remove the row")
            if not np.isfinite(values).all():
                raise InvalidRequestError(
                    f"row {index + 1:,}: a feature is NaN or infinite", remedy="correct or remove the row"
                )
            yield index, {"input": values, "label": label}


def _sample_training(
    stored: sharded.DatasetReader, held_out: int, seed: int
) -> tuple[NDArray[np.float32], NDArray[Any]]:
    """Return the features and the labels of a random sample of a table's training rows, to fit its encoding."""
    # Held-out rows must not shape the encoding, or the validation score would be too good.
    positions = split_order(seed, len(stored)).indices(0, len(stored))[held_out:]
    limit = min(_MAX_SAMPLED_ROWS, 1 + _MAX_SAMPLED_VALUES // math.prod(stored.columns[0].shape))
    rows = stored.take(np.sort(np.random.default_rng(seed).permutation(positions)[:limit]))
    return np.array([row["input"] for row in rows]), np.array([row["label"] for row in rows])


def load_network(folder: Path) -> nn.Module:
    """Load an exported `mlp` or `cnn` as a torch module in eval mode. The module reads the result of `features_of`.

    Raises:
        HydraError: The folder holds another kind of model, or its tensors do not fit its recipe.
    """
    recipe, tensors = read_network(folder)
    shape = feature_shape(recipe.columns)
    outputs = count_outputs(recipe)
    with torch.device("meta"):  # draws no random weights
        module = TableNetwork(recipe.table, outputs) if recipe.table else build(recipe.network, shape, outputs)
    module.load_state_dict({name: torch.from_numpy(each) for name, each in tensors.items()}, assign=True)
    return module.eval()


def features_of(recipe: NetworkRecipe, rows: Sequence[Row]) -> NDArray[np.float32]:
    """Encode dataset rows as the normalized float32 input of the `mlp` or `cnn` that `recipe` describes.

    The result has the shape `(len(rows), *feature_shape(recipe.columns))`. A missing number in a column that had no
    missing values during training is replaced by the column's mean.
    """
    inputs = with_role(recipe.columns, "input")
    means = {column.name: column.mean for column in inputs if never_missing(column)}
    filled = [row | {name: mean for name, mean in means.items() if row[name] is None} for row in rows]
    return to_features(inputs, filled)


def predict_rows(module: nn.Module, recipe: NetworkRecipe, rows: Sequence[Row]) -> list[str] | list[float]:
    """Run a built-in `mlp` or `cnn` in eval mode on dataset `rows`, and return each predicted class name or number."""
    return predict_features(module, recipe, features_of(recipe, rows))


def predict_features(
    module: nn.Module, recipe: NetworkRecipe, features: NDArray[np.float32]
) -> list[str] | list[float]:
    """Run a built-in network like `predict_rows`, on rows that `features_of` has encoded."""
    with torch.no_grad():
        forward = module.unscaled_outputs if isinstance(module, TableNetwork) else module
        outputs = forward(torch.from_numpy(features))
    if not recipe.output_scaling:
        names = class_names(recipe.columns)
        return [names[index] for index in outputs.argmax(dim=1)]
    if not outputs.isfinite().all():
        raise UnsupportedModelError("the model's output is not finite", remedy="train it with a lower `lr`")
    scale, mean = recipe.output_scaling
    return [float(number) * scale + mean for number in outputs[:, 0]]
