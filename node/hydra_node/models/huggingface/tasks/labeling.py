"""Tasks that label a text: with a class, or with several."""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn import functional

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Row
from hydra_node.models.draft import classification_loss
from hydra_node.models.huggingface import base_model
from hydra_node.models.huggingface.tasks.base import Batch
from hydra_node.models.huggingface.tasks.text import TextPreprocessor, text_inputs
from hydra_node.models.options import InvalidRequestError


class TextClassification(TextPreprocessor):
    """One class for a text or a pair of texts."""

    def prepare(self) -> list[Feed]:
        self._inputs = self._select(("text",), limit=2)
        feeds = super().prepare()
        if self.processor.pad_token is None:
            raise InvalidRequestError(
                f"the tokenizer in {self.folder} has no padding or end-of-sequence token",
                remedy="set tokenizer.pad_token and save it again",
            )
        # Decoders classify the last token before the padding.
        for config in (self.model.config, self.model.config.get_text_config()):
            config.pad_token_id = self.processor.pad_token_id
        # Some models are told to which text of a pair each token belongs.
        probe = self.processor(*["a"] * len(self._inputs))
        self._segments = 1 + max(probe.get("token_type_ids", [0]))
        if self._segments > 1:
            segments = getattr(self.model.config, "type_vocab_size", 0) or self._segments
            feeds.append(Feed(name="segment", dtype="int32", minimum=0, maximum=segments - 1, padding=0))
        return feeds

    def encode(self, row: Row) -> Iterator[Row]:
        texts = [row[name] or "" for name in self._inputs]
        encoded = self._tokenize(*texts)
        if not any(texts) or not encoded["input_ids"]:
            self.changes["skipped because the text is empty"] += 1
            return
        sample = self._sample(encoded["input_ids"], self.label(row))
        if self._segments > 1:
            sample["segment"] = encoded["token_type_ids"]
        yield sample

    @staticmethod
    def logits(model: Any, batch: Batch) -> Any:
        """Return each sample's score for each class, of shape (B, classes)."""
        return model(**text_inputs(model, batch)).logits

    @staticmethod
    def loss(model: Any, batch: Batch) -> dict[str, Tensor]:
        return classification_loss(TextClassification.logits(model, batch), batch["label"])


class MultiLabel(TextClassification):
    """A 0 or a 1 for every class. A sample is correct only if every class is."""

    def prepare(self) -> list[Feed]:
        bias = base_model.output_layer(self.model).bias
        if bias is not None and not bias.any():
            # A new head would spend most of a short job on learning that few classes apply (arXiv 1708.02002, 3.3).
            nn.init.constant_(bias, -math.log(len(bias) - 1))
        return super().prepare()

    def label_feed(self) -> Feed:
        return Feed(name="label", dtype="float32", shape=(self.model.config.num_labels,))

    def label(self, row: Row) -> Any:
        applies = np.zeros(self.model.config.num_labels, np.uint8)
        applies[super().label(row)] = 1
        return applies

    def _describe_label(self, label: Any) -> str:
        return ", ".join(self.model.config.id2label[index] for index in np.flatnonzero(label))

    @staticmethod
    def loss(model: Any, batch: Batch) -> dict[str, Tensor]:
        logits = model(**text_inputs(model, batch)).logits
        losses = functional.binary_cross_entropy_with_logits(logits, batch["label"], reduction="none")
        mistakes = ((logits > 0).float() != batch["label"]).float().sum(dim=1)
        return {"loss": losses.mean(dim=1), "correct": (mistakes == 0).float()}
