"""The built-in MLP that predicts a class or a number from a row of a table, with its loss.

Start at `build_table_network`, which derives the network's first layer and its width from the table.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.models.draft import classification_loss
from hydra_node.models.recipe import TableLayout
from hydra_node.models.tables.encoding import TOTAL_VARIANCE, TableEncoding, fit_encoding
from hydra_node.models.tables.trees import BoostedTrees, Features, TreeColumns, fit_trees

LABEL_SMOOTHING = 0.1  # as in RealMLP (Holzmüller et al. 2024, "Better by default")
_MIN_WIDTH = 64
_MAX_WIDTH = 256
_NOISE_DEVIATION = 0.1
_MAX_TOTAL_NOISE_VARIANCE = TOTAL_VARIANCE / 8


class TableNetwork(nn.Module):
    """The built-in MLP for tables: a fixed encoding of the columns, and then two hidden layers.

    It maps features (N, features) to logits (N, classes), or for regression to numbers (N, 1) in the label's unit.
    """

    def __init__(self, layout: TableLayout, outputs: int) -> None:
        super().__init__()
        self.layout = layout
        self.encoding = TableEncoding(layout.bins, layout.thresholds)
        first = nn.Linear(layout.bins + layout.thresholds, layout.width)
        second = nn.Linear(layout.width, layout.width)
        last = nn.Linear(layout.width, outputs)
        _initialize(first, variance=0.25 / TOTAL_VARIANCE)
        _initialize(second, variance=1 / layout.width)
        _initialize(last, variance=0.01 / layout.width)  # a short job could not unlearn confident guesses
        self.layers = nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), last)

    @property
    def noise_amplitude(self) -> float:
        """The bound of the uniform noise that training adds to each encoded value.

        The encoding gives an irrelevant column a small scale. AdamW would soon undo that with large weights, and
        memorize rows by the column. Noise penalizes such weights (Bishop 1995, "Training with noise is equivalent to
        Tikhonov regularization").
        """
        inputs = self.layout.bins + self.layout.thresholds
        return math.sqrt(3 * min(_NOISE_DEVIATION**2, _MAX_TOTAL_NOISE_VARIANCE / inputs))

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
    features: Features, labels: NDArray[Any], one_hot: Sequence[range], *, outputs: int, rows: int
) -> tuple[TableNetwork, BoostedTrees | None]:
    """Build the MLP for a table, with an encoding that is fitted to the table and with random weights.

    Args:
        features: A random sample of the training rows, of shape (sampled rows, features).
        labels: The classes of the sampled rows as integers, or their numbers as floats.
        one_hot: For each categorical column, the indices of its features.
        outputs: The number of classes, or 1 for regression.
        rows: The number of all training rows, which determines the width of the hidden layers.

    Returns:
        The network, and the boosted trees that chose its encoding, or None if `fit_trees` could fit none.
    """
    columns = TreeColumns.of(features, one_hot)
    trees = fit_trees(features, labels, columns)
    encoding = fit_encoding(features, columns, trees)

    # A hidden layer gets about as many weights as there are outputs to fit in the training data.
    width = min(max(_MIN_WIDTH, 2 ** round(math.log2(rows * outputs) / 2)), _MAX_WIDTH)
    output_scaling = None
    if outputs == 1:
        output_scaling = float(labels.std(dtype=np.float64)) or 1.0, float(labels.mean(dtype=np.float64))
    network = TableNetwork(
        TableLayout(len(encoding.bin_starts), len(encoding.thresholds), width, output_scaling), outputs
    )
    network.encoding = encoding
    return network, trees
