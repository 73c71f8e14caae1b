"""Encode texts and conversations for scoring. Capitals and punctuation are removed, so they never affect a score."""

import hashlib
import itertools
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
from sklearn.feature_extraction.text import HashingVectorizer

from hydra_node.datasets import unicode
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.policy import FLUENCY_TOKENS
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring.rows import Features, Rows, Values, hash_tokens, to_features

if TYPE_CHECKING:
    from hydra_node.protocol.scoring_models.models import LanguageModel

_TEXT_FEATURES = 512
_TEXT_LENGTH = 400  # of an encoded text: single features seldom reach their limit
# The language model reads only this many words of a text. The secret seed chooses them, so no text can hide word salad
# behind a fluent beginning.
_READ_WORDS = 12
_PUNCTUATION = re.compile(r"""[.,;:!?'"()\u2018\u2019\u201c\u201d]""")
# Pairs of words are counted in this many reference texts, and in this many words of each.
_COUNTED_TEXTS, _COUNTED_WORDS = 2048, 100
_SYMBOLS, _LETTERS = re.compile(r"[\W_]+"), re.compile(r"[^\W\d_]+")
_UNSPACED_LETTERS = re.compile(r"([\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff]+)")  # Thai, Lao, Myanmar and Khmer
_RUN = 4  # of those letters, which stands for a word
_HASHED_AT_ONCE = 16  # texts, since hashing takes many times their size in memory


class TextEncoder:
    """Turns the texts or conversations of one campaign into the features by which they are scored.

    Texts are embedded by a pretrained model or, without one, by hashed character n-grams.

    Attributes:
        view: Reads the texts of the campaign's items.
        models: The campaign's pretrained models.
        seed: Selects the words of a long text that the language model reads.
        counted: The contents of the reference items whose words `pairs` counts.
        pairs: In how many of those items one word follows another. This serves as a language model for languages that
            the pretrained one does not know.
    """

    def __init__(self, view: RowView, models: ScoringModels, reference: Sequence[Item], seed: int) -> None:
        """Count the pairs of words in a reference, which is in random order."""
        self.view = view
        self.models = models
        self.seed = seed
        self.counted = frozenset(map(view.content, reference[:_COUNTED_TEXTS]))
        self.pairs = Counter(pair for each in reference[:_COUNTED_TEXTS] for pair in _word_pairs(view, each))

    def encode(self, items: Sequence[Item]) -> Rows:
        """Return the features of one or more texts. A text's features depend neither on the other texts nor on the
        seed.
        """
        parts = self._parts(items)
        words = [_words(self._folded(each)) for each in parts]
        spelling = hash_characters([" ".join(each) for each in words])
        words_and_pairs = [hash_tokens([*each, *map(" ".join, itertools.pairwise(each))]) for each in words]
        return Rows.of(self.view.labels(items), self._embed(parts), spelling, words_and_pairs)

    def add_fluency(self, rows: Rows, items: Sequence[Item]) -> Rows:
        """Return the `rows` of the encoded `items`, with measures of how much better each text reads forward than
        backward.

        `coherence.reject_word_salad` finds them in `Rows.texture`. They depend on the seed, so they cannot be cached
        with the other features. Without a language model, the rows are unchanged.
        """
        if self.models.language is None:
            return rows
        texts = [self._folded(each) for each in self._parts(items)]
        pair_gains = [self._read_pairs(item) for item in items]
        return replace(rows, texture=np.column_stack([self._read(self.models.language, texts), pair_gains]))

    def _folded(self, parts: Sequence[str]) -> str:
        return _fold(" ".join(parts), self.view.text_bytes)

    def _read_pairs(self, item: Item) -> int:
        """Return how many more of an item's pairs of words occur in other reference items forward than backward."""
        pairs = _word_pairs(self.view, item)
        own = Counter(pairs if self.view.content(item) in self.counted else ())
        forward = sum(self.pairs[pair] > own[pair] for pair in pairs)
        backward = sum(self.pairs[second, first] > own[second, first] for first, second in pairs)
        return forward - backward

    def _parts(self, items: Sequence[Item]) -> list[list[str]]:
        """Return each item's text, or its prompt and its reply."""
        if not self.view.has_replies:
            return [[_normalize(self.view.text(item))] for item in items]
        return [[_normalize(text) for text in self.view.prompt_and_reply(item)] for item in items]

    def _embed(self, parts: Sequence[Sequence[str]]) -> Features:
        model: Any = self.models.encoder
        embed = model.embed if model else hash_characters
        return np.hstack([embed(texts) for texts in zip(*parts, strict=True)])

    def _read(self, model: LanguageModel, texts: Sequence[str]) -> Values:
        """Read some words of each text forward and backward.

        Returns:
            For each text (n, 3): how much lower the loss is forward, the number of words, and how many of them are
            not in the model's vocabulary.
        """
        windows = [self._choose_words(model, text) for text in texts]
        forward = model.losses([list(itertools.chain(*words)) for words in windows])
        backward = model.losses([list(itertools.chain(*reversed(words))) for words in windows])
        gains = [second.sum() - first.sum() for first, second in zip(forward, backward, strict=True)]
        unknown = [sum(len(tokens) > 1 for tokens in words) for words in windows]
        return np.array([gains, [len(words) for words in windows], unknown], np.float64).T

    def _choose_words(self, model: LanguageModel, text: str) -> list[list[int]]:
        """Return the tokens of consecutive words. Numbers, links and handles say nothing about word order."""
        words = [word for word in text.split() if word.isalpha()]
        if 2 * len(words) < len(_LETTERS.findall(text)):
            words = _LETTERS.findall(text)  # or symbols between the words would hide them
        draw = int.from_bytes(hashlib.sha256(f"{self.seed} {text}".encode()).digest()[:4])
        start = draw % max(1, len(words) - _READ_WORDS + 1)
        chosen, room = [], FLUENCY_TOKENS
        for word in words[start : start + _READ_WORDS]:
            tokens = model.tokenize(f" {word}")
            if 0 < len(tokens) <= room:
                chosen.append(tokens)
                room -= len(tokens)
        return chosen or [[0]]


def hash_characters(texts: Sequence[str]) -> Features:
    """Return features (n, 512) of texts without a model, by hashing their character n-grams (Weinberger et al. 2009).

    The n-grams are the runs of three to five characters within words.
    """
    hashed = HashingVectorizer(analyzer="char_wb", ngram_range=(3, 5), n_features=_TEXT_FEATURES, norm=None)
    starts = range(0, len(texts), _HASHED_AT_ONCE)
    counts = np.vstack([hashed.transform(texts[start : start + _HASHED_AT_ONCE]).toarray() for start in starts])
    # The squared length is the sum of the counts: whole numbers, exact in any order.
    length = np.sqrt(np.abs(counts).sum(axis=1, keepdims=True))
    return to_features(np.sign(counts) * np.sqrt(np.abs(counts)) / np.maximum(length, 1) * _TEXT_LENGTH)


def _normalize(text: str) -> str:
    return " ".join(_PUNCTUATION.sub("", text.lower()).split())


def _fold(text: str, item_bytes: int) -> str:
    """A ligature folds to up to 18 characters, but a campaign's window allows for only one in each byte of an item."""
    return unicode.fold(text)[:item_bytes]


def _words(folded: str) -> list[str]:
    """Return the units that a copy shares with its source, in any script."""
    words = []
    for place, part in enumerate(_UNSPACED_LETTERS.split(_SYMBOLS.sub(" ", folded))):
        if place % 2:
            # A Han character is about as telling as a word, but any two Thai texts share most of their letters.
            words += [part[start : start + _RUN] for start in range(max(1, len(part) - _RUN + 1))]
        else:
            words += unicode.words(part)
    return words or folded.split() or [folded]


def _word_pairs(view: RowView, item: Item) -> set[tuple[str, str]]:
    return set(itertools.pairwise(_words(_fold(view.text(item), view.text_bytes))[:_COUNTED_WORDS]))
