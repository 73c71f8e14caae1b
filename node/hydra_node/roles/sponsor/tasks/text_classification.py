"""One class for a text or a pair of texts."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Column, Row
from hydra_node.roles.sponsor.losses import classification_loss
from hydra_node.roles.sponsor.options import InvalidRequestError, TrainingOptions
from hydra_node.roles.sponsor.tasks.text import TextPreprocessor, text_inputs


class TextClassification(TextPreprocessor):
    """Tokenizes a text or a pair of texts."""

    def load(self, folder: Path, options: TrainingOptions) -> None:
        self._inputs = self._select(("text",), limit=2)
        super().load(folder, options)
        if self.processor.pad_token is None:
            raise InvalidRequestError(
                f"the tokenizer in {folder} has no padding or end-of-sequence token",
                remedy="set tokenizer.pad_token and save it again",
            )
        # Decoders classify the last token before the padding.
        self._model.config.pad_token_id = self.processor.pad_token_id
        self._segments = 1 + max(self.processor(*["a"] * len(self._inputs)).get("token_type_ids", [0]))
        self.columns = [Column("input", "tokens"), self._label_column()]
        self.loss = text_classification_loss
        if self._segments > 1:
            self.columns.append(Column("segment", "tokens"))

    def encode(self, row: Row) -> Iterator[Row]:
        texts = [row[name] or "" for name in self._inputs]
        encoded = self._tokenize(*texts)
        if not any(texts) or not encoded["input_ids"]:
            self.changes["skipped because the text is empty"] += 1
            return
        segment = {"segment": np.array(encoded["token_type_ids"], np.int32)} if self._segments > 1 else {}
        yield {"input": self._input(encoded["input_ids"]), "label": self._label(row), **segment}

    def feeds(self) -> list[Feed]:
        feeds = [self._input_feed(), self._label_feed()]
        if self._segments > 1:
            segments = getattr(self._model.config, "type_vocab_size", 0) or self._segments
            feeds.append(Feed(name="segment", dtype="int32", minimum=0, maximum=segments - 1, padding=0))
        return feeds


def text_classification_loss(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's loss of predicting `label` from the tokens `input`."""
    logits = model(**text_inputs(model, batch)).logits
    return classification_loss(logits, batch["label"])
