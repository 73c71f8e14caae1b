"""Find when each word of a text is spoken, and how sure a CTC model is of it."""

import math
import re
import unicodedata
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.models.exported.ctc_decoding import Ngrams

FRAME_SECONDS = 0.02
_LETTER_SECONDS = 0.1  # a model marks a letter in a single frame, at about the letter's start


class Word(NamedTuple):
    """A word, its `start` and `end` in seconds, and the mean probability of its letters as `confidence`."""

    start: float
    end: float
    text: str
    confidence: float


def forced_align(log_probs: NDArray[np.floating], labels: Sequence[int]) -> NDArray[np.int64]:
    """Return the likeliest way in which a CTC model's output (frames, symbols) spells some `labels`.

    The result has one state for each frame: 2 i + 1 for the label i, and 2 i for a blank before it. The blank is the
    symbol 0. There must be enough frames for the labels.
    """
    symbols = np.zeros(2 * len(labels) + 1, np.int64)
    symbols[1::2] = labels
    may_skip_blank = np.r_[False, False, symbols[2:] != symbols[:-2]][: len(symbols)]
    scores = np.r_[0, np.full(len(symbols) - 1, -np.inf)]
    moves = np.zeros((len(log_probs), len(symbols)), np.int8)
    for frame, emitted in enumerate(log_probs[:, symbols]):
        padded = np.r_[-np.inf, -np.inf, scores]
        options = np.stack([scores, padded[1:-1], np.where(may_skip_blank, padded[:-2], -np.inf)])
        moves[frame], scores = options.argmax(axis=0), options.max(axis=0) + emitted
    state = len(symbols) - 1 - int(scores[:-3:-1].argmax())
    path = np.zeros(len(log_probs), np.int64)
    for frame in reversed(range(len(log_probs))):
        path[frame] = state
        state -= int(moves[frame, state])
    return path


def time_words(
    probabilities: NDArray[np.floating],
    symbols: Sequence[str],
    text: str,
    offset: float,
    *,
    ngrams: Ngrams | None = None,
    weight: float = 0.0,
) -> list[Word]:
    """Return the words of a `text`, given a CTC model's output (frames, symbols), whose first frame is at `offset`.

    The `ngrams` count toward a word's confidence with their `weight` in decoding. A model is often sure of a wrong
    letter, but the word then looks unlike the language.
    """
    labels = np.array([symbols.index(letter) for letter in text], np.int64)
    log_probs = np.log(np.maximum(probabilities, 1e-30))
    path = forced_align(log_probs, labels.tolist())
    on_path = log_probs[np.arange(len(path)), np.where(path % 2, np.r_[labels, 0][path // 2], 0)]
    words = []
    for found in re.finditer(r"[^ ]+", text):
        # The blanks around a word, and the space after it, count toward its confidence.
        own = on_path[(path >= 2 * found.start()) & (path <= 2 * found.end() + 1)]
        first, *_, last = np.flatnonzero((path > 2 * found.start()) & (path < 2 * found.end())).repeat(2)
        following = np.flatnonzero(path > 2 * found.end() + 2)
        end = min([FRAME_SECONDS * last + _LETTER_SECONDS, *(FRAME_SECONDS * following[:1])])
        confidence = math.exp(own.sum() / len(found[0]))
        if ngrams:
            ends = range(found.start() + 2, found.end() + 3)  # of each letter and the space after the word
            expected = np.mean([ngrams.log10(f" {text} "[:each][-ngrams.order :]) for each in ends])
            confidence = float(confidence * 10 ** (weight * min(0.0, float(expected)))) ** (1 / (1 + weight))
        spelled = unicodedata.normalize("NFC", found[0])
        words.append(Word(float(offset + FRAME_SECONDS * first), float(offset + end), spelled, confidence))
    return words
