"""The error rates count wrong words and letters in any script, and nothing else."""

import pytest

from harness.error_rates import character_error, word_error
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
        ["അവ\u0d7c പോയി", "അവ\u0d30\u0d4d\u200d പോയി"],
        ["হঠা\u09ce", "হঠা\u09a4\u09cd\u200d"],
        ["\u0906ज \u0914र", "\u0905\u093eज \u0905\u094cर"],
        ["ค\u0e48\u0e33", "ค\u0e4d\u0e48\u0e32", "ค\u0e48\u0e4d\u0e32"],
        ["ນ\u0ec9\u0eb3", "ນ\u0ecd\u0ec9\u0eb2"],
        ["\u0e41ม่ท\u0e35\u0e48", "\u0e40\u0e40ม่ท\u0e48\u0e35"],
        ["\u04abавӑн", "\u00e7ав\u0103н"],
        ["к\u04c0ант", "кIант", "к1ант", "к\u04cfант"],
        ["tama\u0263ra \u014bu", "tama\u03b3ra \u03b7u"],
        ["ا\u06ccران", "ا\u064aران"],
        ["من امروز با دوست خودم به بازار رفتم با عل\u06cc", "من امروز با دوست خودم به بازار رفتم با عل\u064a"],
        ["۱۲", "١٢", "12"],
        ["ǀgam ǁga", "|gam ||ga"],
        ["moːd naː", "mo:d na:", "mo\ua789d na\ua789"],
        ["noˑn", "no·n"],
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


@pytest.mark.parametrize(
    ("said", "written"),
    [
        ("Որտե՞ղ ես, արի՛", "որտեղ ես արի"),
        ("צה״ל", 'צה"ל'),
        ("צה״ל", "צהל"),
        ("una col·lecció", "una collecció"),
        ("my e-mail from the U.S.A.", "my email from the USA"),
        ("He wrote 'no' and ‘it’s late’.", "he wrote no and it's late"),
        ("She told me: go.", "she told me go"),
        ("Irmak", "ırmak"),
        ("KIRMIZI İNCİR", "kırmızı incir"),
        ("It Is", "it is"),
        ("STRASSE", "Straße"),
        ("ΟΔΟΣ", "οδος"),
    ],
)
def test_case_and_punctuation_are_no_errors_in_any_script(said, written):
    for pair in (said, written), (written, said):
        assert count_word_errors(*pair).errors == count_character_errors(*pair).errors == 0


@pytest.mark.parametrize(
    ("said", "written", "errors"),
    [
        ("Irk sınır", "irk sınır", 1),
        ("Maße", "Masse", 2),
        ("ma: ni:", "ma ni", 2),
        ("o:la ma:", "o:la ma", 1),
        ("'a'ole 'oe bata'", "a'ole oe bata", 3),
        ("3.5", "35", 1),
        ("لرګ\u06cc", "لرګ\u064a", 1),
    ],
)
def test_what_a_language_tells_apart_is_an_error(said, written, errors):
    assert count_character_errors(said, written).errors == errors


def test_the_whole_test_set_shows_the_conventions_of_its_language():
    assert character_error(["Irmak", "kırık"], ["irmak", "kırık"]) == 1 / 10
    assert character_error(["ma: ni", "o:la"], ["ma ni", "o:la"]) == 1 / 10
    assert character_error(["me: go", "ohla"], ["me go", "ohla"]) == 0


def test_the_length_does_not_depend_on_the_model():
    assert {count_word_errors("an e-mail", written).length for written in ("an email", "an e mail", "")} == {3}


def test_every_word_counts_equally():
    assert word_error(["a", "b c d"], ["x", "b c d"]) == 0.25


def test_a_repetition_is_a_loop_only_if_it_was_not_said():
    assert repeats_itself("wa la bi", "wa " + "la bi " * 9) and repeats_itself("na", "n" + "a" * 40)
    assert not repeats_itself("ha " * 9, "ha " * 9) and not repeats_itself("kele", "kele kele")
