"""Hydra's own small networks, `mlp` and `cnn`, which train from scratch on tables, arrays or small images.

Start at `draft`. `exported.small_model` repeats the layers in NumPy, so a change to a layer must be made there too.

`TableNetwork` is the MLP that predicts a class or a number from a row of a table.
On standardized columns an MLP loses to boosted trees, because it learns smooth functions, whereas a table's label often
depends on thresholds (Grinsztajn et al. 2022, "Why do tree-based models still outperform deep learning on tabular
data?"). The first layer is therefore a fixed piecewise-linear encoding, which divides each number's range into bins
(Gorishniy et al. 2022, "On embeddings for numerical features in tabular deep learning").
"""

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.data.samples import split_order
from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import feature_shape, never_missing, to_features
from hydra_node.datasets.splitting import describe_split, split_dataset
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.draft import Draft, classification_loss, count_trainable
from hydra_node.models.exported.weights import CNN_CHANNELS, MAX_FEATURES, MLP_WIDTH, count_outputs, read_network
from hydra_node.models.hyperparameters import FROM_SCRATCH, mlp_defaults, schedule, scored_rows, table_defaults
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions, class_names
from hydra_node.models.recipe import NetworkRecipe, SmallModel, TableLayout
from hydra_node.models.sample_order import open_spool

_READ_VALUES = 1 << 20
_OUTPUT_SCALE = 0.1
# Limits on the rows to which a table's encoding is fitted.
_MAX_SAMPLED_ROWS = 20_000
_MAX_SAMPLED_VALUES = 4_000_000

LABEL_SMOOTHING = 0.1  # as in RealMLP (Holzmüller et al. 2024, "Better by default")
_TOTAL_VARIANCE = 16.0  # of an encoding's outputs. It is the same for all tables, so one learning rate suits them
_BINS_PER_NUMBER = 8
_BINS_FOR_ALL_NUMBERS = 512  # or a wide table would have eight times the weights
_MIN_BIN_WIDTH = 1e-30  # exact arithmetic would divide by zero in a bin of subnormal width
_MIN_WIDTH = 64
_MAX_WIDTH = 256
_NOISE_DEVIATION = 0.1
_MAX_TOTAL_NOISE_VARIANCE = _TOTAL_VARIANCE / 8


class TableEncoding(nn.Module):
    """The fixed first layer of a table's network, which maps features (N, features) to values (N, bins).

    Each bin is an interval of one feature. Its value is 0 below the interval, 1 above it and linear in between, and is
    then centered and scaled. The layer has no trainable parameters.
    """

    def __init__(self, bins: int) -> None:
        super().__init__()
        self.bin_features = nn.Buffer(torch.zeros(bins, dtype=torch.int32))
        self.bin_starts = nn.Buffer(torch.zeros(bins))
        self.bin_widths = nn.Buffer(torch.ones(bins))
        self.means = nn.Buffer(torch.zeros(bins))
        self.scales = nn.Buffer(torch.ones(bins))

    def forward(self, features: Tensor) -> Tensor:
        position_in_bin = (features.index_select(1, self.bin_features) - self.bin_starts) / self.bin_widths
        return (position_in_bin.clamp(0, 1) - self.means) * self.scales


class TableNetwork(nn.Module):
    """The built-in MLP for tables: a fixed encoding of the columns, and then two hidden layers.

    It maps features (N, features) to logits (N, classes), or for regression to numbers (N, 1) in the label's unit.
    """

    def __init__(self, layout: TableLayout, outputs: int) -> None:
        super().__init__()
        self.layout = layout
        self.encoding = TableEncoding(layout.bins)
        first = nn.Linear(layout.bins, layout.width)
        second = nn.Linear(layout.width, layout.width)
        last = nn.Linear(layout.width, outputs)
        _initialize(first, variance=0.25 / _TOTAL_VARIANCE)
        _initialize(second, variance=1 / layout.width)
        _initialize(last, variance=0.01 / layout.width)  # a short job could not unlearn confident guesses
        self.layers = nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), last)

    @property
    def noise_amplitude(self) -> float:
        """The bound of the uniform noise that training adds to each encoded value.

        The noise keeps the network from memorizing rows by small differences between them (Bishop 1995, "Training with
        noise is equivalent to Tikhonov regularization").
        """
        return math.sqrt(3 * min(_NOISE_DEVIATION**2, _MAX_TOTAL_NOISE_VARIANCE / self.layout.bins))

    def forward(self, features: Tensor) -> Tensor:
        scale, mean = self.layout.output_scaling or (1.0, 0.0)
        return self.unscaled_outputs(features) * scale + mean

    def unscaled_outputs(self, features: Tensor) -> Tensor:
        """Return logits (N, classes), or for regression the standardized prediction (N, 1) that the loss compares."""
        encoded = self.encoding(features)
        if self.training:
            encoded = encoded + self.noise_amplitude * (2 * torch.rand_like(encoded) - 1)
        outputs: Tensor = self.layers(encoded)
        return outputs


def _initialize(layer: nn.Linear, variance: float) -> None:
    bound = math.sqrt(3 * variance)
    nn.init.uniform_(layer.weight, -bound, bound)


def table_loss(module: nn.Module, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a `TableNetwork`'s loss for each sample: cross-entropy, or the squared error of a standardized label."""
    assert isinstance(module, TableNetwork)
    outputs = module.unscaled_outputs(batch["input"])
    if module.layout.output_scaling:
        scale, mean = module.layout.output_scaling
        return {"loss": (outputs[:, 0] - (batch["label"] - mean) / scale).square()}
    if module.training:
        losses = functional.cross_entropy(outputs, batch["label"], reduction="none", label_smoothing=LABEL_SMOOTHING)
        return {"loss": losses}
    return classification_loss(outputs, batch["label"])


def build_table_network(
    features: NDArray[np.float32], labels: NDArray[Any], *, outputs: int, rows: int
) -> TableNetwork:
    """Build the MLP for a table, with an encoding that is fitted to the table and with random weights.

    Args:
        features: A random sample of the training rows, of shape (sampled rows, features).
        labels: The classes of the sampled rows as integers, or their numbers as floats.
        outputs: The number of classes, or 1 for regression.
        rows: The number of all training rows, which determines the width of the hidden layers.
    """
    encoding = _fit_encoding(features)
    # A hidden layer gets about as many weights as there are outputs to fit in the training data.
    width = min(max(_MIN_WIDTH, 2 ** round(math.log2(rows * outputs) / 2)), _MAX_WIDTH)
    output_scaling = None
    if outputs == 1:
        output_scaling = float(labels.std(dtype=np.float64)) or 1.0, float(labels.mean(dtype=np.float64))
    network = TableNetwork(TableLayout(len(encoding.bin_starts), width, output_scaling), outputs)
    network.encoding = encoding
    return network


class _Bin(NamedTuple):
    """An interval of one feature. The `share` of each of a feature's bins is equal, and the shares add up to 1."""

    feature: int
    start: float
    width: float
    share: float


def _fit_encoding(features: NDArray[np.float32]) -> TableEncoding:
    """Return an encoding whose outputs for `features` have a mean of 0 and variances that add up to _TOTAL_VARIANCE."""
    indices, starts, widths, shares = zip(*_choose_bins(features), strict=True)
    encoding = TableEncoding(len(indices))
    encoding.bin_features[:] = torch.tensor(indices)
    encoding.bin_starts[:] = torch.tensor(starts)
    encoding.bin_widths[:] = torch.tensor(widths)

    unscaled = encoding(torch.from_numpy(features)).numpy()
    variance = math.fsum(shares * unscaled.var(axis=0)) or 1.0
    encoding.means[:] = torch.from_numpy(unscaled.mean(axis=0))
    encoding.scales[:] = torch.from_numpy(np.sqrt(np.array(shares) * _TOTAL_VARIANCE / variance))
    return encoding


def _choose_bins(features: NDArray[np.float32]) -> list[_Bin]:
    """Divide each feature's range at the quantiles of its distinct values."""
    # Among all values, the quantiles of an amount that is mostly zero would all be zero, and give it a single bin.
    distinct = [np.unique(column) for column in features.T]
    numbers = sum(len(values) > 2 for values in distinct)
    count = min(_BINS_PER_NUMBER, math.ceil(_BINS_FOR_ALL_NUMBERS / max(1, numbers)))
    bins = []
    for feature, values in enumerate(distinct):
        edges = np.unique(np.quantile(values, np.linspace(0, 1, count + 1), method="nearest")).tolist()
        if len(edges) == 1:  # such as a rare category, which may yet occur in rows that were not sampled
            edges.append(edges[0] + 1)
        share = 1 / (len(edges) - 1)
        bins += [_Bin(feature, start, max(end - start, _MIN_BIN_WIDTH), share) for start, end in pairwise(edges)]
    return bins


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
    ipfs: IpfsClient, network: SmallModel, data: sharded.DatasetReader, options: TrainingOptions, note: Note
) -> Draft:
    """Prepare a job that trains a built-in network: build the network, and store the data as normalized features.

    Args:
        ipfs: The node that stores the preprocessed samples.
        network: The kind of network.
        data: The source dataset.
        options: The sponsor's choices.
        note: Receives messages for the sponsor about rows that are not used.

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
    scored = split.validation[: scored_rows(options, defaults)]
    for line in describe_split(split, len(scored)):
        note(line)
    with open_spool() as spool:
        for index, sample in _encode_rows(data, np.union1d(split.training, scored), shape):
            spool.add(index, [sample])
        ordered = spool.arrange(scored, options.seed)
        dataset = sharded.write(ipfs, columns, ordered.samples, license_name=data.license_name)

    module: nn.Module
    with seeded(options.seed):
        if is_table:
            features, labels = _sample_training(sharded.open_dataset(ipfs, dataset), ordered.held_out, options.seed)
            module = build_table_network(features, labels, outputs=outputs, rows=len(split.training))
            recipe = NetworkRecipe(network, data.used_columns(), module.layout)
        else:
            module = build(network, shape, outputs)
            recipe = NetworkRecipe(network, data.used_columns())
    return Draft(
        module=module,
        loss=table_loss if is_table else network_loss,
        dataset=dataset,
        feeds=[Feed(name="input", dtype="float32", shape=shape), label_feed],
        defaults=defaults,
        schedule=schedule(options, defaults, len(ordered.rows), ordered.held_out, count_trainable(module)),
        provenance={"description": network.value, "dataset": str(data.cid), "data_terms": data.lineage.terms},
        recipe=recipe,
        split=dataclasses.replace(split, validation=scored),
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


def _encode_rows(data: sharded.DatasetReader, chosen: Indices, shape: tuple[int, ...]) -> Iterator[tuple[int, Row]]:
    """Yield the index and the sample of each `chosen` row, whose features have the given `shape`."""
    inputs = with_role(data.used_columns(), "input")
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
    with torch.no_grad():
        forward = module.unscaled_outputs if isinstance(module, TableNetwork) else module
        outputs = forward(torch.from_numpy(features_of(recipe, rows)))
    if not recipe.output_scaling:
        names = class_names(recipe.columns)
        return [names[index] for index in outputs.argmax(dim=1)]
    if not outputs.isfinite().all():
        raise UnsupportedModelError("the model's output is not finite", remedy="train it with a lower `lr`")
    scale, mean = recipe.output_scaling
    return [float(number) * scale + mean for number in outputs[:, 0]]
