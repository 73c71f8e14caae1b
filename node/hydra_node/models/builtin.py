"""The small built-in networks, `mlp` and `cnn`. Start at `draft`.

The networks for images are defined here, and the one for tables is in `tables`. `exported` repeats their layers in
ONNX operators.
"""

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.samples import split_order
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import feature_shape, lacks_gaps, one_hot_ranges, to_features
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models import continuing
from hydra_node.models.balancing import GroupOf, find_groups
from hydra_node.models.draft import Draft, classification_loss, count_trainable
from hydra_node.models.exported.weights import CNN_CHANNELS, MAX_FEATURES, MLP_WIDTH, ExportedNetwork, count_outputs
from hydra_node.models.hyperparameters import (
    FROM_SCRATCH,
    Defaults,
    mlp_defaults,
    schedule,
    table_defaults,
    validation_size,
)
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions, class_names
from hydra_node.models.preview import Preview, score_preview
from hydra_node.models.recipe import NetworkRecipe, SmallModel
from hydra_node.models.splitting import EncodedRow, fingerprint, split_rows
from hydra_node.models.tables.network import TableNetwork, build_table_network, table_loss

_READ_VALUES = 1 << 20
_OUTPUT_SCALE = 0.1
# Limits on the rows that planning fits a baseline to, and on those that it scores.
_MAX_SAMPLED_ROWS = 20_000
_MAX_SAMPLED_VALUES = 4_000_000
_MAX_SAMPLED_IMAGES = 1000
_SCORED_AT_ONCE = 32


class _Examples(NamedTuple):
    """Features (N, ...) and labels (N,), which are integers for classes and floats for numbers."""

    features: NDArray[np.float32]
    labels: NDArray[Any]


class _Baseline(NamedTuple):
    """A fitted scikit-learn model: its `method` in a few words, and its function from features to labels."""

    method: str
    predict: Callable[[NDArray[np.float32]], NDArray[Any]]


def build(network: SmallModel, shape: tuple[int, ...], classes: int) -> nn.Module:
    """Return a new network that maps images (N, *shape) to logits (N, classes). Raises InvalidRequestError."""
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
    """Return each sample's loss of predicting `label` from the features `input`."""
    return classification_loss(module(batch["input"]), batch["label"])


def draft(
    ipfs: IpfsClient,
    network: SmallModel,
    data: sharded.DatasetReader,
    options: TrainingOptions,
    note: Note,
    *,
    start: ExportedNetwork | None = None,
) -> Draft:
    """Build a network for a dataset, and store the dataset's rows as normalized features.

    To continue from the network `start`, the dataset must have been gathered for that network's columns.

    Raises:
        InvalidRequestError: The data or the options do not suit the network, or a feature is not finite.
        InvalidDataError: A value does not fit its column.
    """
    _check_request(network, data, options)
    if start:
        continuing.check_extension(start.recipe.columns, data.used_columns())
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

    group_of = find_groups(data, options.balance_by)
    columns = [Column("input", "array", shape=shape, dtype="float32"), label]
    defaults = table_defaults(len(data)) if is_table else _image_defaults(network, shape)
    wanted = partial(validation_size, options, defaults)
    with split_rows(_encode_rows(data, shape, group_of), wanted, options, note) as split:
        dataset = sharded.write(ipfs, columns, split.samples, license_name=data.license_name)

    limit = min(_MAX_SAMPLED_ROWS if is_table else _MAX_SAMPLED_IMAGES, 1 + _MAX_SAMPLED_VALUES // math.prod(shape))
    train, validation = _sample_splits(sharded.open_dataset(ipfs, dataset), split.held_out, options.seed, limit)
    module: nn.Module
    with seeded(options.seed):
        if is_table:
            one_hot = one_hot_ranges(data.used_columns())
            module, trees = build_table_network(*train, one_hot, outputs=outputs, rows=len(data) - split.held_out)
            recipe = NetworkRecipe(network, data.used_columns(), module.layout)
            baseline = _Baseline(trees.describe(), trees.predict) if trees else None
            if trees and not (options.lr or options.steps or options.epochs):
                defaults = table_defaults(len(data), trees.estimate_signal(*train))
        else:
            module = build(network, shape, outputs)
            recipe = NetworkRecipe(network, data.used_columns())
            baseline = _fit_to_pixels(train) if split.held_out else None
    description = network.value
    if start:
        module, recipe = _continue_from(start, module, data, note)
        description += ", continued"
    return Draft(
        module=module,
        loss=table_loss if is_table else network_loss,
        dataset=dataset,
        feeds=[Feed(name="input", dtype="float32", shape=shape), label_feed],
        schedule=schedule(options, defaults, len(data), split.held_out, count_trainable(module), repeats=split.repeats),
        provenance={"description": description, "dataset": str(data.cid), "data_terms": data.lineage.terms},
        recipe=recipe,
        preview=_preview(module, baseline, len(train.labels), validation),
    )


def _check_request(network: SmallModel, data: sharded.DatasetReader, options: TrainingOptions) -> None:
    if any((options.task, options.lora, options.head_only, options.max_length, options.image_size)):
        raise InvalidRequestError("--task, --lora, --head-only, --max-length and --image-size need a pretrained model")
    features = math.prod(feature_shape(data.used_columns()))
    if features > MAX_FEATURES:
        raise InvalidRequestError(f"a row has {features:,} features", expected=f"at most {MAX_FEATURES:,}")
    for column in with_role(data.columns, "input"):
        if column.kind in ("text", "messages"):
            raise InvalidRequestError(
                f"--model {network.value} cannot learn from the text in column {column.name!r}",
                remedy="use a pretrained text model, or leave the column out with --drop",
            )


def _continue_from(
    start: ExportedNetwork, untrained: nn.Module, data: sharded.DatasetReader, note: Note
) -> tuple[nn.Module, NetworkRecipe]:
    """Return an exported network and its recipe, grown to fit the data for which `untrained` was built."""
    note(f"continuing from the weights of a trained {start.recipe.network}")
    label = with_role(data.columns, "label")[0]
    classes = {row[label.name] for row in data} if label.names else set()
    for change in continuing.describe_changes(start.recipe.columns, data.used_columns(), classes):
        note(change)
    fitted = untrained.encoding if isinstance(untrained, TableNetwork) else None
    grown = continuing.grow(start, data.used_columns(), fitted)
    return to_module(grown).train(), grown.recipe


def _image_defaults(network: SmallModel, shape: tuple[int, ...]) -> Defaults:
    return mlp_defaults(math.prod(shape)) if network is SmallModel.MLP else FROM_SCRATCH


def _encode_rows(data: sharded.DatasetReader, shape: tuple[int, ...], group_of: GroupOf) -> Iterator[EncodedRow]:
    inputs = with_role(data.used_columns(), "input")
    label_name = with_role(data.columns, "label")[0].name
    step = max(1, min(4096, _READ_VALUES // math.prod(shape)))
    for start in range(0, len(data), step):
        indices = range(start, min(start + step, len(data)))
        rows = data.take(indices)
        with np.errstate(over="ignore", invalid="ignore"):
            features, _ = to_features(inputs, rows)
        for index, values, row in zip(indices, features, rows, strict=True):
            label = row[label_name]
            if label is None or not math.isfinite(label):
                raise InvalidDataError(f"row {index + 1:,} has no valid label", remedy="correct or remove the row")
            if not np.isfinite(values).all():
                raise InvalidRequestError(
                    f"row {index + 1:,}: a feature is NaN or infinite", remedy="correct or remove the row"
                )
            yield EncodedRow([{"input": values, "label": label}], [fingerprint(values)], group_of(index))


def _sample_splits(stored: sharded.DatasetReader, held_out: int, seed: int, limit: int) -> Iterator[_Examples]:
    """Yield at most `limit` random samples of a job's training split, and then of its validation split."""
    positions = split_order(seed, len(stored)).indices(0, len(stored))
    for part in (positions[held_out:], positions[:held_out]):
        # The first ones would not do, because --balance-by moves the smallest groups there.
        rows = stored.take(np.sort(np.random.default_rng(seed).permutation(part)[:limit]))
        yield _Examples(np.array([row["input"] for row in rows]), np.array([row["label"] for row in rows]))


def _fit_to_pixels(train: _Examples) -> _Baseline | None:
    """Fit a logistic regression to images, unless they are all of one class."""
    from sklearn.linear_model import LogisticRegression  # evaluating an export should not wait for this

    if len(np.unique(train.labels)) < 2:
        return None
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # stopping before convergence is what bounds the cost
        fitted = LogisticRegression(max_iter=50).fit(train.features.reshape(len(train.labels), -1), train.labels)
    return _Baseline("logistic regression", lambda images: fitted.predict(images.reshape(len(images), -1)))


def _preview(module: nn.Module, baseline: _Baseline | None, fitted: int, validation: _Examples) -> Preview | None:
    """Score an untrained module, and a baseline that has seen `fitted` samples."""
    features, labels = validation
    if baseline is None or len(labels) < 2:
        return None
    with torch.no_grad():
        module.eval()  # in training mode, a table's network adds noise to its inputs
        parts = torch.split(torch.from_numpy(features), _SCORED_AT_ONCE)
        outputs = torch.cat([module(part) for part in parts]).numpy()
        module.train()
    return score_preview(labels, outputs, baseline.predict(features), baseline.method, fitted)


def to_module(network: ExportedNetwork) -> nn.Module:
    """Return an exported network as a module in eval mode, which reads normalized features."""
    recipe, tensors = network
    shape = feature_shape(recipe.columns)
    outputs = count_outputs(recipe)
    with torch.device("meta"):  # draws no random weights
        module = TableNetwork(recipe.table, outputs) if recipe.table else build(recipe.network, shape, outputs)
    module.load_state_dict({name: torch.from_numpy(each) for name, each in tensors.items()}, assign=True)
    return module.eval()


def predict_rows(module: nn.Module, recipe: NetworkRecipe, rows: Sequence[Row]) -> list[str] | list[float]:
    """Return the class name or the number for each of `rows`, whose values have the types of the recipe's columns."""
    inputs = with_role(recipe.columns, "input")
    means = {column.name: column.mean for column in inputs if lacks_gaps(column)}
    filled = [row | {name: mean for name, mean in means.items() if row[name] is None} for row in rows]
    features, _ = to_features(inputs, filled)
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
