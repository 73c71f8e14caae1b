"""Regression on texts."""

import math
from typing import Any

from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Row
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.classification_head import plan_outputs
from hydra_node.models.huggingface.tasks.preprocessor import Batch, required
from hydra_node.models.huggingface.tasks.text_classification import TextClassification, first_token_only
from hydra_node.models.options import label_column
from hydra_node.models.recipe import Task


class TextRegression(TextClassification):
    """The task of predicting a number for a text, or for a pair of texts.

    The model learns the standardized label, so that one learning rate suits ratings and prices. An export predicts in
    the label's own unit, and `prepare` converts such a model back.
    """

    output_scaling: tuple[float, float]

    def prepare(self) -> list[Feed]:
        self._column = label_column(self.columns, "number")
        scale, offset = self._column.scale, self._column.mean
        if base_model.output_layer(self.model).bias is None:
            scale, offset = math.hypot(scale, offset), 0.0  # the exported layer could not add the mean back
        self.output_scaling = scale, offset
        if plan_outputs(base_model.read_config(self.folder), Task.REGRESSION, [self._column.name]).is_unchanged:
            base_model.scale_output(self.model, 1 / scale, -offset / scale)
        return super().prepare()

    def label_feed(self) -> Feed:
        return Feed(name="label", dtype="float32")

    def label(self, row: Row) -> float:
        scale, offset = self.output_scaling
        return float(required(row, self._column.name) - offset) / scale

    def name_label(self, label: Tensor) -> float:
        scale, offset = self.output_scaling
        return float(label) * scale + offset

    def answers(self, logits: Tensor) -> list[str | float]:
        return [self.name_label(each) for each in logits]

    @staticmethod
    def loss(model: Any, batch: Batch) -> dict[str, Tensor]:
        with first_token_only(model):
            error = TextClassification.logits(model, batch)[:, 0] - batch["label"]
        return {"loss": error * error}
