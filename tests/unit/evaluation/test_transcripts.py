"""The error rates count wrong words and letters in any script, and nothing else."""

import pytest

from harness.error_rates import word_error
from hydra_node.evaluation.transcripts import count_character_errors, count_word_errors, repeats_itself


@pytest.mark.parametrize(
    ("said", "written", "errors", "words"),
    [
        ("It’s a well-known fact.", ' it\'s a "well known" fact', 0, 5),
        ("İki café", "iki cafe\u0301", 0, 2),
        ("\u200fكم الساعة؟", "كم الساعة", 0, 2),
        ("ત્રણ સાત", "ત્રણ સત", 1, 2),
        ("ọkọ̀", "ọkọ́", 1, 1),
        ("我喝水。", "我喝茶", 1, 3),
        ("one", "one one one", 2, 1),
        ("one two", "", 2, 2),
        ("?", "one", 1, 0),
    ],
)
def test_marks_and_letters_count_but_case_and_punctuation_do_not(said, written, errors, words):
    assert count_word_errors(said, written) == (errors, words)


@pytest.mark.parametrize(
    "spellings",
    [
        ["toʻgʻri", "to'g'ri", "to‘g‘ri", "to`g`ri", "to´g´ri"],
        ["ẹ́ṣẹ̀", "e\u0301\u0323s\u0323e\u0323\u0300", "e\u0329\u0301s\u0329e\u0329\u0300"],
        ["lò ní", "l\u1f78 n\u03af"],
        ["ɛyɛ", "\u03b5y\u03b5"],
        ["țară și", "\u0163ară \u015fi"],
        ["ǃgâi", "!gâi"],
        ["ฉันกินข้าว", "ฉัน กิน ข้าว"],
    ],
)
def test_two_encodings_of_a_letter_are_equal(spellings):
    assert {count_character_errors(spellings[0], each).errors for each in spellings} == {0}


@pytest.mark.parametrize(
    ("said", "written", "errors", "characters"),
    [("ʻaʻole", "aole", 2, 6), ("bata'", "bata", 1, 5), ("a:n bi", "an, bi!", 1, 6), ("kù kú", "kuku", 3, 5)],
)
def test_glottal_stops_lengths_tones_and_spaces_count(said, written, errors, characters):
    assert count_character_errors(said, written) == (errors, characters)


def test_every_word_counts_equally():
    assert word_error(["a", "b c d"], ["x", "b c d"]) == 0.25


def test_a_repetition_is_a_loop_only_if_it_was_not_said():
    assert repeats_itself("wa la bi", "wa " + "la bi " * 9) and repeats_itself("na", "n" + "a" * 40)
    assert not repeats_itself("ha " * 9, "ha " * 9) and not repeats_itself("kele", "kele kele")
