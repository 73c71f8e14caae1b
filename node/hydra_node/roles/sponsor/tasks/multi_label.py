"""Any number of classes for a text or a pair of texts."""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Column, Row
from hydra_node.roles.sponsor import base_model
from hydra_node.roles.sponsor.options import TrainingOptions
from hydra_node.roles.sponsor.tasks.text import text_inputs
from hydra_node.roles.sponsor.tasks.text_classification import TextClassification


class MultiLabelClassification(TextClassification):
    """Labels each text with a 0 or a 1 for every class."""

    def load(self, folder: Path, options: TrainingOptions) -> None:
        super().load(folder, options)
        self.loss = multi_label_loss
        bias = base_model.output_layer(self._model).bias
        if bias is not None and not bias.any():
            # A new head would spend most of a short job on learning that few classes apply (arXiv 1708.02002, 3.3).
            nn.init.constant_(bias, -math.log(len(bias) - 1))

    def _label_column(self) -> Column:
        return Column("label", "array", "label", shape=(self._model.config.num_labels,), dtype="uint8")

    def _label_feed(self) -> Feed:
        return Feed(name="label", dtype="float32", shape=(self._model.config.num_labels,))

    def _label(self, row: Row) -> Any:
        applies = np.zeros(self._model.config.num_labels, np.uint8)
        applies[super()._label(row)] = 1
        return applies


def multi_label_loss(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's mean binary cross-entropy. A sample is correct only if every class is."""
    logits = model(**text_inputs(model, batch)).logits
    losses = functional.binary_cross_entropy_with_logits(logits, batch["label"], reduction="none")
    mistakes = ((logits > 0).float() != batch["label"]).float().sum(dim=1)
    return {"loss": losses.mean(dim=1), "correct": (mistakes == 0).float()}
