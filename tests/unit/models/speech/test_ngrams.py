"""The n-gram model is a distribution, its search finds the likeliest text, and no held-out sentence reaches it."""

import itertools
import math
from collections import defaultdict

import numpy as np
import pytest

from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import HydraError
from hydra_node.models.exported.ctc_decoding import Ngrams, beam_search
from hydra_node.models.speech import written_texts
from hydra_node.models.speech.ngrams import arpa_lines, without_sentences

LETTERS = " abnω"
SENTENCES = ["banana ban", "a nab", "abba", "a"]


@pytest.mark.parametrize("context", ["", " ", " ban", "anana ", "bbbbbb", "ω"])
def test_the_next_letters_probabilities_sum_to_one(context):
    ngrams = Ngrams(arpa_lines(SENTENCES, LETTERS))
    assert sum(10 ** ngrams.log10(context + letter) for letter in LETTERS) == pytest.approx(1, abs=0.005)


def test_a_few_words_are_taken_for_all_that_will_be_said():
    symbols = ["", *" abn"]
    heard = np.full((4, len(symbols)), 0.002)
    heard[range(4), [2, 3, 0, 3]] = 0.99  # "abb", but the last "a" is only faintly heard
    heard = np.concatenate([heard, [[0.99, 0, 0.01, 0, 0]]])
    many = [" ".join(words) for words in itertools.product(["abba", "ab", "nabb", "ba"], repeat=3)]
    found = [beam_search(heard, symbols, Ngrams(arpa_lines(each, LETTERS)), 0.45, 1) for each in (SENTENCES, many)]
    assert found == ["abba", "abb"]


def test_a_sentence_that_many_have_read_counts_once():
    assert list(arpa_lines(SENTENCES + SENTENCES[:1] * 30, LETTERS)) == list(arpa_lines(SENTENCES, LETTERS))


@pytest.mark.parametrize("seed", range(8))
def test_the_search_agrees_with_a_sum_over_all_paths(seed):
    ngrams, symbols = Ngrams(arpa_lines(SENTENCES, LETTERS)), ["", *" abn"]
    probabilities = np.random.default_rng(seed).dirichlet([0.3] * len(symbols), 4)
    texts = defaultdict(float)
    for path in itertools.product(range(len(symbols)), repeat=len(probabilities)):
        text = " ".join("".join(symbols[each] for each, _ in itertools.groupby(path)).split())
        texts[text] += probabilities[range(len(path)), path].prod()

    def score(text):
        padded = f" {text} " if text else " "
        each = [0.5 * ngrams.log10(padded[: end + 1]) * math.log(10) + 1 for end in range(1, len(padded))]
        return math.log(texts[text]) + sum(each)

    assert beam_search(probabilities, symbols, ngrams, weight=0.5, bonus=1) == max(texts, key=score)


@pytest.mark.parametrize(
    ("lines", "held_out", "left"),
    [
        (["she said the sky is blue and left"], "the sky is blue", ["she said", "and left"]),
        (["so the sky", "is blue today"], "the sky is blue", ["so", "today"]),
        (["the skyis blue"], "the sky is blue", []),
        (["a well known dog’s bowl"], "a well-known dog's bowl", []),
        (["he came 12 and\u200c left¹"], "HE CAME AND LEFT", ["¹"]),
        (["another one"], "other", ["another one"]),
        (["他说天很蓝然后走了"], "天很蓝", ["他说", "然后走了"]),
    ],
)
def test_a_held_out_sentence_is_cut_out_of_a_text(lines, held_out, left):
    assert without_sentences(lines, [held_out]) == left


def test_a_text_is_spelled_like_the_transcripts_and_another_alphabet_is_named():
    notes = []
    texts = {"story.txt": "Ban a NAB!\r\n“A banana,” nab\nnan кот abba"}
    lines = written_texts.spell_texts(texts, LETTERS, SENTENCES, ["A banana."], notes.append)
    assert lines == ("ban a nab", "nab", "nan", "abba")
    assert "of story.txt has letters that no transcript has" in notes[-1] and "к" in notes[-1]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_text_is_read_however_an_editor_has_saved_it(tmp_path, encoding, monkeypatch):
    (tmp_path / "a.txt").write_text("nω ban", encoding=encoding)
    sources = {"a.txt": str(tmp_path / "a.txt")}
    assert written_texts.read_texts(sources, ReadOptions(), print) == {"a.txt": "nω ban"}
    monkeypatch.setattr(written_texts, "MAX_CHARACTERS", 5)
    with pytest.raises(HydraError, match="more than 5 characters"):
        written_texts.read_texts(sources, ReadOptions(), print)


@pytest.mark.parametrize("case", [str.lower, str.upper])
def test_a_book_keeps_its_words_whatever_its_case_apostrophes_and_dashes(case):
    trained = [case("ban's nab")]
    lines = written_texts.spell_texts({"book": "Nab’s ban—ban."}, case(" 'abns"), trained, [], print)
    assert lines == (case("nab's ban ban"),)


@pytest.mark.parametrize("line", ["1e9\ta", "nan\ta", "-1\ta\t-1e9", "-1\t" + "a " * 5000])
def test_a_strangers_impossible_ngram_is_refused(line):
    with pytest.raises(ValueError, match="impossible line"):
        Ngrams([line])
