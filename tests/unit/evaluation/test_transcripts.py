"""The word error counts wrong words in any script, and nothing else."""

import pytest

from hydra_node.evaluation.transcripts import count_errors, word_error


@pytest.mark.parametrize(
    ("said", "written", "errors", "words"),
    [
        ("It’s a well-known fact.", " it's a 'well known' fact", 0, 5),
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
    assert count_errors(said, written) == (errors, words)


def test_every_word_counts_equally():
    assert word_error(["a", "b c d"], ["x", "b c d"]) == 0.25
