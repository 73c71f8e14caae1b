"""A text for a text, such as a translation or a summary, by an encoder-decoder model."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.roles.sponsor.losses import token_loss
from hydra_node.roles.sponsor.options import InvalidRequestError, TrainingOptions
from hydra_node.roles.sponsor.tasks.text import TextPreprocessor, text_inputs


class SequenceToSequence(TextPreprocessor):
    """Tokenizes the prompt for the encoder, and the completion for the decoder."""

    def load(self, folder: Path, options: TrainingOptions) -> None:
        self._prompts = with_role(self._source, "prompt")
        completions = with_role(self._source, "completion")
        if not self._prompts or not completions or any(each.kind != "text" for each in self._prompts + completions):
            raise InvalidRequestError(
                "an encoder-decoder model needs a source text and a target text",
                remedy="name the columns with --prompt and --completion, or choose a decoder-only --model",
            )
        if options.head_only:
            raise InvalidRequestError("an encoder-decoder model has no separate head", remedy="omit --head-only")
        super().load(folder, options)
        self._completion = completions[0].name
        self._longest_target = 0
        self.columns = [Column("input", "tokens"), Column("label", "tokens", "label")]
        self.loss = self._loss

    def encode(self, row: Row) -> Iterator[Row]:
        source = "\n\n".join(row[column.name] for column in self._prompts if row[column.name])
        target = row[self._completion]
        if not source or not target:
            self.changes["skipped because the source or target is empty"] += 1
            return
        ids = self._tokenize(source)["input_ids"]
        labels = self.processor(text_target=target)["input_ids"]
        end = self.processor.eos_token_id
        if end is not None and end not in labels:
            labels.append(end)  # or the model would never stop
        if len(labels) > self._max_length:
            self.changes[f"with a target {self._truncated}"] += 1
            labels = labels[: self._max_length]
        if self.processor.unk_token_id in labels[:-1]:
            self.changes["with characters in the target that this model's vocabulary lacks"] += 1
        self._targets += len(labels)
        self._longest_target = max(self._longest_target, len(labels))
        yield {"input": self._input(ids, len(labels)), "label": np.array(labels, np.int32)}

    def feeds(self) -> list[Feed]:
        return [self._input_feed(), self._token_label_feed(len(self._model.get_output_embeddings().weight))]

    def _loss(self, model: Any, batch: Mapping[str, Tensor]) -> dict[str, Tensor]:
        # Both sequences arrive padded to one length, but a summary is much shorter than its source.
        labels = batch["label"][:, : self._longest_target].contiguous()
        # Each architecture derives the decoder's input from the labels in its own way.
        logits = model(**text_inputs(model, batch), labels=labels, use_cache=False).logits
        return token_loss(logits, labels)
