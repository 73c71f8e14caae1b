"""Text classification."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from hydra_node.compute.data.feeds import Feed
from hydra_node.datasets.columns import Row
from hydra_node.models.draft import classification_loss
from hydra_node.models.huggingface.tasks.preprocessor import Batch
from hydra_node.models.huggingface.tasks.text import TextPreprocessor, text_inputs
from hydra_node.models.options import InvalidRequestError

_READ_FIRST_TOKEN = ("bert", "roberta", "xlm-roberta", "camembert", "electra")


class TextClassification(TextPreprocessor):
    """The task of predicting one class for a text, or for a pair of texts."""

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
        """Yield the token IDs and the class of one row, truncated to the maximum length, or nothing if its text is
        empty.
        """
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
        with first_token_only(model):
            return classification_loss(TextClassification.logits(model, batch), batch["label"])


def first_token_only(model: Any) -> AbstractContextManager[object]:
    """Return a context in which an encoder's last layer, after its attention, computes only the first token.

    The classification head reads no other token, so this saves three quarters of the layer. Without gradients nothing
    changes, because the baseline then averages the states of all tokens.
    """
    if model.config.model_type not in _READ_FIRST_TOKEN or not torch.is_grad_enabled():
        return nullcontext()
    *_, projection = (module for name, module in model.named_modules() if name.endswith(".attention.output"))
    # The projection receives the attention's result and the residual. All that follows treats each token by itself.
    hook: RemovableHandle = projection.register_forward_pre_hook(lambda _, pair: tuple(each[:, :1] for each in pair))
    return hook
