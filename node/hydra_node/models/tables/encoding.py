"""The fixed first layer of the MLP for tables, and how it is fitted to a table before training.

On standardized columns, an MLP loses to boosted trees because it learns smooth functions, and irrelevant columns
distract it (Grinsztajn et al. 2022, "Why do tree-based models still outperform deep learning on tabular data?"). So
each number is encoded piecewise linearly between its quantiles, and compared with the thresholds that boosted trees
found (Gorishniy et al. 2022, "On embeddings for numerical features in tabular deep learning"). Each result is then
scaled by its importance to the trees.
"""

import math
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hydra_node.models.tables.trees import BoostedTrees, Features, Threshold, TreeColumns

TOTAL_VARIANCE = 16.0
"""The sum of the variances of an encoding's outputs. It is the same for all tables, so one learning rate suits them."""
MAX_THRESHOLDS = 128
"""The largest number of thresholds that an encoding takes from the boosted trees. The most important are kept."""
_BINS = 4
_MAX_BINNED_FEATURES = 64  # less important ones get one bin, or a wide table would have four times the weights
_UNIFORM_IMPORTANCE = 0.1  # shared by all columns, because trees overlook rare categories and weak effects
_MIN_BIN_WIDTH = 1e-30  # exact arithmetic would divide by zero in a bin of subnormal width


class TableEncoding(nn.Module):
    """The fixed first layer of a table's network, which maps features (N, features) to values (N, bins + thresholds).

    Each bin is an interval of one feature. Its value is 0 below the interval, 1 above it and linear in between. The
    value of a threshold is 1 if its feature exceeds it, and otherwise 0. All values are then centered and scaled. The
    layer has no trainable parameters: `fit_encoding` fills its buffers.
    """

    def __init__(self, bins: int, thresholds: int) -> None:
        super().__init__()
        self.bin_features = nn.Buffer(torch.zeros(bins, dtype=torch.int32))
        self.bin_starts = nn.Buffer(torch.zeros(bins))
        self.bin_widths = nn.Buffer(torch.ones(bins))
        self.threshold_features = nn.Buffer(torch.zeros(thresholds, dtype=torch.int32))
        self.thresholds = nn.Buffer(torch.zeros(thresholds))
        self.means = nn.Buffer(torch.zeros(bins + thresholds))
        self.scales = nn.Buffer(torch.ones(bins + thresholds))

    def forward(self, features: Tensor) -> Tensor:
        position_in_bin = (features.index_select(1, self.bin_features) - self.bin_starts) / self.bin_widths
        is_above = features.index_select(1, self.threshold_features) > self.thresholds
        encoded = torch.cat([position_in_bin.clamp(0, 1), is_above.to(features.dtype)], dim=1)
        return (encoded - self.means) * self.scales


class _Bin(NamedTuple):
    """An interval of one feature, with an equal part of that feature's importance to the boosted trees."""

    feature: int
    start: float
    width: float
    importance: float


def fit_encoding(features: Features, columns: TreeColumns, trees: BoostedTrees | None) -> TableEncoding:
    """Choose the bins, thresholds and scales of the first layer of a table's network, and return that layer.

    On `features`, the layer's outputs have a mean of 0 and variances that add up to `TOTAL_VARIANCE`.

    Args:
        features: A sample of the training rows, of shape (rows, features).
        columns: Says which features belong to the same column of the table.
        trees: Boosted trees that were fitted to these rows, and supply the thresholds and each column's importance.
            Without them, all columns are equally important.
    """
    by_feature, by_threshold = trees.importances() if trees else (np.zeros(features.shape[1]), {})
    bins = _choose_bins(features, by_feature + _UNIFORM_IMPORTANCE / len(columns))
    by_threshold = by_threshold or {Threshold(0, 0.0): 0.0}  # a program cannot hold an empty tensor
    thresholds = sorted(by_threshold, key=lambda each: -by_threshold[each])[:MAX_THRESHOLDS]

    encoding = TableEncoding(len(bins), len(thresholds))
    encoding.bin_features[:] = torch.tensor([each.feature for each in bins])
    encoding.bin_starts[:] = torch.tensor([each.start for each in bins])
    encoding.bin_widths[:] = torch.tensor([each.width for each in bins])
    encoding.threshold_features[:] = torch.tensor([each.feature for each in thresholds])
    encoding.thresholds[:] = torch.tensor([each.value for each in thresholds])

    unscaled = encoding(torch.from_numpy(features)).numpy()
    importances = np.array([each.importance for each in bins] + [by_threshold[each] for each in thresholds])
    variance = math.fsum(importances * unscaled.var(axis=0)) or 1.0
    encoding.means[:] = torch.from_numpy(unscaled.mean(axis=0))
    encoding.scales[:] = torch.from_numpy(np.sqrt(importances * TOTAL_VARIANCE / variance))
    return encoding


def _choose_bins(features: Features, importances: NDArray[np.float64]) -> list[_Bin]:
    """Divide each feature's range at its quantiles. Its bins share its importance."""
    quantiles = np.quantile(features, np.linspace(0, 1, _BINS + 1), axis=0, method="nearest")
    bins = []
    binned_features = 0
    for feature in np.argsort(-importances, kind="stable").tolist():
        edges = sorted(set(quantiles[:, feature].tolist()))
        if len(edges) == 1:  # such as a rare category, which may yet occur in rows that were not sampled
            edges.append(edges[0] + 1)
        elif binned_features == _MAX_BINNED_FEATURES:
            edges = [edges[0], edges[-1]]
        elif len(edges) > 2:
            binned_features += 1
        importance = importances[feature] / (len(edges) - 1)
        bins += [_Bin(feature, start, max(end - start, _MIN_BIN_WIDTH), importance) for start, end in pairwise(edges)]
    return bins
