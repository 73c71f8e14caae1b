"""Forced alignment finds the likeliest path, and a word's confidence falls with the model's doubt."""

import itertools

import numpy as np
import pytest

from hydra_node.models.exported.ctc_decoding import Ngrams
from hydra_node.models.speech.alignment import forced_align, time_words
from hydra_node.models.speech.ngrams import arpa_lines

SYMBOLS = ["", " ", "a", "b"]


@pytest.mark.parametrize("labels", [[], [1], [1, 1], [1, 2, 2], [2, 1, 2, 1, 2]])
def test_the_path_is_the_likeliest_that_spells_the_labels(labels):
    log_probs = np.log(np.random.default_rng(len(labels)).dirichlet([1] * 3, 5))
    paths = itertools.product(range(3), repeat=5)
    fitting = [path for path in paths if [each for each, _ in itertools.groupby(path) if each] == labels]
    best = max(fitting, key=lambda path: log_probs[range(5), path].sum())
    assert tuple(labels[state // 2] if state % 2 else 0 for state in forced_align(log_probs, labels)) == best


def test_words_get_the_times_of_their_letters():
    frames = "..ab" + "." * 20 + " .b.."
    probabilities = np.array([[0.97 if symbol == each.strip(".") else 0.01 for symbol in SYMBOLS] for each in frames])
    probabilities[26] = [0.01, 0.01, 0.48, 0.5]
    first, second = time_words(probabilities, SYMBOLS, "ab b", offset=10)
    assert (first.text, second.text) == ("ab", "b")
    assert [*first[:2], *second[:2]] == pytest.approx([10.04, 10.16, 10.52, 10.62])
    assert first.confidence > 0.6 > 0.5 > second.confidence
    assert time_words(probabilities, SYMBOLS, "", offset=0) == []


def test_a_word_that_is_unlike_the_language_is_doubted_however_clearly_it_is_heard():
    probabilities = np.eye(len(SYMBOLS))[[SYMBOLS.index(each) for each in "ab ba"]]
    ngrams = Ngrams(arpa_lines(["ab", "ab ab", "ab ab ab"], SYMBOLS[1:]))
    assert [each.confidence for each in time_words(probabilities, SYMBOLS, "ab ba", 0)] == [1, 1]
    usual, odd = time_words(probabilities, SYMBOLS, "ab ba", 0, ngrams=ngrams, weight=0.5)
    assert 1 > usual.confidence > 1.5 * odd.confidence > 0
