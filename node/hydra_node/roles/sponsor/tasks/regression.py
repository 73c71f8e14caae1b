"""A number for a text or a pair of texts."""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.roles.sponsor import base_model
from hydra_node.roles.sponsor.options import TrainingOptions
from hydra_node.roles.sponsor.recipe import Task
from hydra_node.roles.sponsor.tasks.base import required
from hydra_node.roles.sponsor.tasks.text import text_inputs
from hydra_node.roles.sponsor.tasks.text_classification import TextClassification


class Regression(TextClassification):
    """Standardizes the labels, so that one learning rate suits ratings and prices. The export restores their unit."""

    output_scaling: tuple[float, float]

    def load(self, folder: Path, options: TrainingOptions) -> None:
        super().load(folder, options)
        self.loss = squared_error
        [self._column] = with_role(self._source, "label")
        scale, offset = self._column.scale, self._column.mean
        if base_model.output_layer(self._model).bias is None:
            scale, offset = math.hypot(scale, offset), 0.0  # the exported head could not add the mean back
        self.output_scaling = scale, offset
        if base_model.has_head(folder, Task.REGRESSION, [self._column.name]):
            base_model.scale_output(self._model, 1 / scale, -offset / scale)
        self._note(f"the loss is the squared error of {self._column.name!r} in units of {scale:.4g}")

    def _label_column(self) -> Column:
        return Column("label", "number", "label")

    def _label_feed(self) -> Feed:
        return Feed(name="label", dtype="float32")

    def _label(self, row: Row) -> Any:
        scale, offset = self.output_scaling
        return (required(row, self._column.name) - offset) / scale


def squared_error(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's squared error of predicting `label` from the tokens `input`."""
    error = model(**text_inputs(model, batch)).logits[:, 0] - batch["label"]
    return {"loss": error * error}
