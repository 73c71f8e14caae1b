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
from hydra_node.models.speech.ngrams import arpa_lines, counted_texts, without_sentences

LETTERS = " abnω"
SENTENCES = ["banana ban", "a nab", "abba", "a"]


@pytest.mark.parametrize("context", ["", " ", " ban", "anana ", "bbbbbb", "ω"])
@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("sentences", [SENTENCES, ["banana"], [*SENTENCES, "banana ban"]])
def test_the_next_letters_probabilities_sum_to_one(context, sentences, is_full):
    ngrams = Ngrams(arpa_lines(sentences, LETTERS, is_full=is_full))
    assert sum(10 ** ngrams.log10(context + letter) for letter in LETTERS) == pytest.approx(1, abs=0.005)


def test_a_few_words_are_taken_for_all_that_will_be_said():
    symbols = ["", *" abn"]
    heard = np.full((4, len(symbols)), 0.002)
    heard[range(4), [2, 3, 0, 3]] = 0.99  # "abb", but the last "a" is only faintly heard
    heard = np.concatenate([heard, [[0.99, 0, 0.01, 0, 0]]])
    many = [" ".join(words) for words in itertools.product(["abba", "ab", "nabb", "ba"], repeat=3)]
    found = [beam_search(heard, symbols, Ngrams(arpa_lines(each, LETTERS)), 0.45, 1) for each in (2 * SENTENCES, many)]
    assert found == ["abba", "abb"]


def test_a_sentence_that_many_have_read_counts_once():
    often, twice = (SENTENCES + SENTENCES[:1] * copies for copies in (30, 1))
    assert list(arpa_lines(often, LETTERS)) == list(arpa_lines(twice, LETTERS))
    assert list(arpa_lines(often, LETTERS, is_full=True)) == list(arpa_lines(SENTENCES, LETTERS, is_full=True))


@pytest.mark.parametrize("size", [12, 300, 1000])  # an alphabet, a syllabary and characters
@pytest.mark.parametrize("others", [0, 3, 300])
def test_no_ngram_is_that_of_a_single_clip(size, others):
    letters, random = " " + "".join(chr(0x4E00 + each) for each in range(size)), np.random.default_rng(0)
    private, read_twice, *rest = ("".join(random.choice(list(letters[:13]), 20)).strip() for _ in range(2 + others))
    clips = [f"{private} {private}", read_twice, read_twice, *rest]

    found, full = (Ngrams(arpa_lines(clips, letters, is_full=each)).entries for each in (False, True))

    shared = {ngram for ngram in full if len(ngram) == 1 or sum(ngram in f" {each} " for each in clips) > 1}
    assert found.keys() == shared < full.keys()


def test_a_word_list_keeps_its_words_and_a_written_sentence_is_treated_like_a_clip():
    written = ["banana", "ab nω", "我们", "他有艾滋病"]
    found = Ngrams(arpa_lines(counted_texts(["ωω"], written), LETTERS + "我们他有艾滋病")).entries
    assert {" banana", "banana ", " 我们 "} <= found.keys() and not {"ab", " n", "艾滋", "ωω"} & found.keys()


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
