"""The MLP that `--model mlp` builds for a table, to predict a class or a number from a row.

On standardized columns an MLP loses to boosted trees, because it learns smooth functions, whereas a table's label often
depends on thresholds (Grinsztajn et al. 2022, "Why do tree-based models still outperform deep learning on tabular
data?"). The first layer is therefore a fixed piecewise-linear encoding, which divides each number's range into bins
(Gorishniy et al. 2022, "On embeddings for numerical features in tabular deep learning").
"""

import math
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.models.draft import classification_loss
from hydra_node.models.recipe import TableLayout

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
