"""Find texts that a model's tokenizer cannot read.

Texts that the tokenizer turns mostly into its unknown token are refused, such as Amharic for an English tokenizer.
Letters are counted, and not tokens: one unknown token may stand for a whole sentence, or only for an emoji. Each text
counts by itself, so that a readable language or prompt does not hide an unreadable one.
"""

import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from hydra_node.datasets.columns import Column, Row
from hydra_node.models.options import InvalidRequestError, Note
from hydra_node.system.terminal import preview_text

MULTILINGUAL_ENCODER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
MULTILINGUAL_DECODER = "Qwen/Qwen2.5-0.5B"
_STRAY_SHARE = 0.01
_STRAY_ROWS = 4
_CHECKED_CHARACTERS = 20_000


@dataclass
class ReadabilityCheck:
    """Detects that a model's tokenizer cannot read the data, because it maps most letters to its unknown token.

    Call `add` for every row, and then `conclude`.

    Attributes:
        tokenizer: A transformers tokenizer. An image processor has no unknown token, and always passes.
        columns: The columns that training uses.
    """

    tokenizer: Any
    columns: Sequence[Column]
    _rows: int = 0
    _unreadable: int = 0
    _example: str = ""

    def add(self, index: int, row: Row, samples: Sequence[Row]) -> None:
        """Count the row at `index` as unreadable if the tokenizer loses over half the letters of one of its texts.

        `samples` are the row's tokenized samples. If they have no unknown token, the texts need no closer look.
        """
        self._rows += 1
        unknown = getattr(self.tokenizer, "unk_token_id", None)
        if unknown is None or unknown == self.tokenizer.eos_token_id:  # GPT-2 names one, but reads any bytes
            return
        if not any(isinstance(ids, list) and unknown in ids for sample in samples for ids in sample.values()):
            return
        for column, text in self._texts(row):
            if self._is_unreadable(text[:_CHECKED_CHARACTERS]):
                self._unreadable += 1
                self._example = self._example or f"row {index + 1:,}, column {column.name!r} ({preview_text(text, 40)})"
                return

    def conclude(self, note: Note, *, only_warns: bool = False) -> None:
        """Report the rows that the tokenizer cannot read: as a warning to `note` if they are few, and otherwise by
        raising.

        Raises:
            InvalidRequestError: More than a few rows are unreadable, and `only_warns` is false.
        """
        if not self._unreadable:
            return
        finding = (
            f"the model reads {self._unreadable:,} of {self._rows:,} rows mostly as the unknown token "
            f"{self.tokenizer.unk_token!r}, such as {self._example}"
        )
        are_stray = self._unreadable <= max(_STRAY_ROWS, _STRAY_SHARE * self._rows)
        if are_stray and 2 * self._unreadable < self._rows:
            note(f"WARNING: {finding}")
            return
        models = f"--model {MULTILINGUAL_DECODER}, which reads every script"
        if any(column.role == "label" for column in self.columns):
            models = f"--model {MULTILINGUAL_ENCODER} or the larger {models}"
        if only_warns:
            note(f"WARNING: {finding}; character n-grams will probably do better, or else {models}")
            return
        raise InvalidRequestError(
            finding, remedy=f"remove those rows, or choose a multilingual model, such as {models}"
        )

    def _texts(self, row: Row) -> Iterator[tuple[Column, str]]:
        """Yield a row's texts, except system prompts, with which a contributor could make good rows look unreadable."""
        for column in self.columns:
            cell = row[column.name]
            if column.kind == "text" and column.role not in ("system", "tools"):
                yield column, cell or ""
            elif column.kind == "messages":
                yield from ((column, message["content"]) for message in cell or () if message["role"] != "system")

    def _is_unreadable(self, text: str) -> bool:
        ids = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        unknown = self.tokenizer.unk_token_id
        known = self.tokenizer.decode([token for token in ids if token != unknown])
        return 2 * _count_letters(known) < _count_letters(text)


def _count_letters(text: str) -> int:
    # Decomposed, because some tokenizers split a Korean syllable into its letters.
    return sum(map(str.isalpha, unicodedata.normalize("NFKD", text)))
