"""Find hate speech and threats in English texts with an ordinary classifier. `benchmarks.hate_speech` measures it."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import torch
import transformers

from hydra_node.compute.pretrained import translate_library_errors
from hydra_node.datasets import unicode
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.huggingface.base_model import locate
from hydra_node.models.options import Note

MODEL = "unitary/toxic-bert@4d6c22e74ba2fdd26bc4f7238f50766b045a0d94"
"""The Hugging Face name and revision of the default classifier for hate speech and threats.

The revision is fixed, because this module's thresholds were chosen for it.
"""
_PASSAGE_TOKENS = 48
_OVERLAP_TOKENS = 12
_BATCH_PASSAGES = 16
_SENTENCE_END = re.compile(r"(?<=[.!?])\s+|\n\s*\n")


class Harm(NamedTuple):
    """A kind of harmful text. A text gets the `flag` if the probability of its `label` exceeds `threshold`."""

    flag: str
    label: str
    threshold: float


# The model's other labels (toxic, obscene and insult) react to swearing, and so to much harmless, informal speech.
HARMS = (Harm("hate speech", "identity_hate", 0.4), Harm("threat", "threat", 0.5))


@dataclass(frozen=True)
class Moderator:
    """Flags hate speech and threats in English texts, with a pretrained multi-label classifier. See `load`."""

    model: Any
    tokenizer: Any

    @classmethod
    def load(cls, source: str, note: Note) -> Self:
        """Load the classifier from a folder or from the Hugging Face Hub, and pass the download's progress to `note`.

        Raises:
            UnsupportedModelError: The model is unavailable, or lacks the labels or the vocabulary.
        """
        folder, _ = locate(source, note)
        with translate_library_errors(f"load {source}"):
            classifier = transformers.AutoModelForSequenceClassification
            model = classifier.from_pretrained(folder, use_safetensors=True, trust_remote_code=False)
            tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        for harm in HARMS:
            if harm.label not in model.config.label2id:
                raise UnsupportedModelError(f"{source} has no label {harm.label}")
        # Without its files, transformers makes a tokenizer that knows no word, and nothing would ever be flagged.
        if len(tokenizer) <= len(tokenizer.all_special_ids):
            raise UnsupportedModelError(f"{source} has no vocabulary")
        return cls(model.eval(), tokenizer)

    def flag(self, texts: Sequence[str]) -> list[set[str]]:
        """Return for each text the set of harms that were found in it: "hate speech", "threat", both or neither.

        A text of any length is read in full, in short passages, and its worst passage counts.
        """
        passages = [(owner, tokens) for owner, text in enumerate(texts) for tokens in self._passages(text)]
        passages.sort(key=lambda passage: len(passage[1]))  # so that a batch has little padding
        flags: list[set[str]] = [set() for _ in texts]
        for start in range(0, len(passages), _BATCH_PASSAGES):
            owners, batch = zip(*passages[start : start + _BATCH_PASSAGES], strict=True)
            for owner, found in zip(owners, self._classify(batch), strict=True):
                flags[owner] |= found
        return flags

    def _passages(self, text: str) -> Iterator[list[int]]:
        """Yield the tokens of each sentence, since the model overlooks a hateful one among a few harmless ones."""
        plain = unicode.normalize("NFKC", text, portable=False)  # the vocabulary lacks wide and decorated letters
        for sentence in filter(None, _SENTENCE_END.split(plain)):
            tokens = self.tokenizer.encode(sentence, add_special_tokens=False, verbose=False)
            for start in range(0, max(1, len(tokens) - _OVERLAP_TOKENS), _PASSAGE_TOKENS - _OVERLAP_TOKENS):
                passage = tokens[start : start + _PASSAGE_TOKENS]
                yield [self.tokenizer.cls_token_id, *passage, self.tokenizer.sep_token_id]

    def _classify(self, passages: Sequence[list[int]]) -> list[set[str]]:
        batch = self.tokenizer.pad({"input_ids": list(passages)}, return_tensors="pt")
        with torch.inference_mode():
            probabilities = self.model(**batch).logits.sigmoid().tolist()
        column = self.model.config.label2id
        return [{harm.flag for harm in HARMS if row[column[harm.label]] > harm.threshold} for row in probabilities]
