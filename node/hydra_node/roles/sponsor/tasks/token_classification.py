"""A tag for each word, as in named entity recognition."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Column, Row
from hydra_node.roles.sponsor.losses import IGNORE_INDEX, token_loss
from hydra_node.roles.sponsor.options import TrainingOptions
from hydra_node.roles.sponsor.tasks.base import required
from hydra_node.roles.sponsor.tasks.text import TextPreprocessor, text_inputs


class TokenClassification(TextPreprocessor):
    """Joins the words by spaces, as a pipeline will see them, and labels the first token of each."""

    def load(self, folder: Path, options: TrainingOptions) -> None:
        [self._words] = self._select(("words",))
        super().load(folder, options)
        self.columns = [Column("input", "tokens"), Column("label", "tokens", "label")]
        self.loss = tagging_loss

    def encode(self, row: Row) -> Iterator[Row]:
        words = required(row, self._words)
        encoded = self._tokenize(" ".join(words))
        labels = np.full(len(encoded["input_ids"]), IGNORE_INDEX, np.int32)
        start = 0
        for word, tag in zip(words, self._label(row), strict=True):
            tokens = map(encoded.char_to_token, range(start, start + len(word)))
            first = next((token for token in tokens if token is not None), None)
            if first is not None:
                labels[first] = tag
            start += len(word) + 1

        tagged = int((labels != IGNORE_INDEX).sum())
        if not tagged:
            self.changes["skipped because the text is empty"] += 1
            return
        if tagged < len(words):
            self.changes["with words that have no token, whose tags are left out"] += 1
        self._targets += tagged
        yield {"input": self._input(encoded["input_ids"]), "label": labels}

    def feeds(self) -> list[Feed]:
        return [self._input_feed(), self._token_label_feed(self._model.config.num_labels)]


def tagging_loss(model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return each sample's loss of predicting `label[i]` for the token `input[i]`, summed over its words."""
    return token_loss(model(**text_inputs(model, batch)).logits, batch["label"])
