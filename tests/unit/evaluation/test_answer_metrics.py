"""Answers are scored as the field scores them."""

import random
from fractions import Fraction

import numpy as np
import pytest
import sacrebleu

from hydra_node.evaluation import statistics
from hydra_node.evaluation.answer_metrics import choose_metric, final_number, score_answer
from hydra_node.evaluation.metrics import Change, Metric, Verdict

WORDS = ["the", "boat", "sails", "tomorrow", "kapal", "berlayar", "\u1eb9ja", "\u8239", "a", "!"]


def translations(count, kept, seed=0):
    """Return scored answers in which each word of the reference is right with the probability `kept`."""
    truths, noise = random.Random(0), random.Random(seed)
    references = [truths.choices(WORDS, k=truths.randint(1, 20)) for _ in range(count)]
    answers = [[each if noise.random() < kept else noise.choice(["", "zzz"]) for each in words] for words in references]
    return [score_answer(Metric.CHRF, " ".join(a), " ".join(r)) for a, r in zip(answers, references, strict=True)]


def corpus_chrf(scored):
    return sacrebleu.corpus_chrf([each.answer for each in scored], [[each.truth for each in scored]]).score


@pytest.mark.parametrize(("count", "kept"), [(1, 0.5), (7, 0), (7, 1), (60, 0.6)])
def test_chrf_equals_that_of_sacrebleu(count, kept):
    scored = translations(count, kept)
    assert statistics.estimate(Metric.CHRF, scored).value == pytest.approx(corpus_chrf(scored), abs=1e-9)
    assert scored[0].total == sacrebleu.sentence_chrf(scored[0].answer, [scored[0].truth]).score


def test_the_interval_of_chrf_is_as_wide_as_that_of_a_bootstrap():
    scored = translations(40, 0.6)
    samples = [corpus_chrf(random.Random(seed).choices(scored, k=40)) for seed in range(60)]
    found = statistics.estimate(Metric.CHRF, scored)
    assert found.high - found.low == pytest.approx(2 * 1.96 * np.std(samples), rel=0.3)


def test_a_higher_chrf_is_better_and_names_its_unit():
    weak, alike, strong = translations(60, 0.5), translations(60, 0.5, seed=1), translations(60, 0.9)
    change = statistics.compare(Metric.CHRF, strong, weak)
    assert change.verdict is Verdict.BETTER and " chrF, give or take " in change.format(Metric.CHRF)
    assert " bits per byte, give" in change.format(Metric.BITS_PER_BYTE)
    assert statistics.compare(Metric.CHRF, alike, weak).verdict is Verdict.WITHIN_CHANCE
    assert statistics.compare(Metric.CHRF, weak, weak).p_value == 1


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("9 * 2 = $<<9*2=18>>18 a day.\n#### 18", 18),
        ("#### 1,234,000\nCheck: 3 + 4", 1234000),
        ("So she pays $1,200.50.", Fraction(2401, 2)),
        (r"Thus \boxed{-7}, after 3 steps", -7),
        ("The answer is **12** for all 5 days", 12),
        ("What is left is 16-3", 3),
        ("It falls to -$5", -5),
        ("It is 18.00", 18),
        ("Es sind 3,5", Fraction(7, 2)),
        ("about .5", Fraction(1, 2)),
        ("She eats 1/2", Fraction(1, 2)),
        ("\u09e7\u09ee", 18),
        ("1/0", 0),
        ("no idea", None),
    ],
)
def test_the_final_number(text, number):
    assert final_number(text) == number


@pytest.mark.parametrize(
    ("answer", "reference", "is_right"),
    [("Paris.", "paris", 1), ("**New  York**", "New York", 1), ("C", "C#", 0), ("35", "3.5", 0), ("", "?", 0)],
)
def test_exact_match_ignores_only_case_and_outer_marks(answer, reference, is_right):
    assert score_answer(Metric.EXACT_MATCH, answer, reference).total == is_right


@pytest.mark.parametrize(
    ("references", "metric"),
    [
        (["3 + 4 = 7\n#### 7", "12"], Metric.NUMBER_MATCH),
        (["Paris", "12", "the Nile"], Metric.EXACT_MATCH),
        (["The boat sails at 9 in the morning."], Metric.CHRF),
        (["\u8239\u660e\u5929\u65e9\u4e0a\u8d77\u822a" * 3], Metric.CHRF),
        (["An essay. " * 80], None),
    ],
)
def test_the_references_decide_the_metric(references, metric):
    assert choose_metric(references, is_translation=False) is metric
    assert choose_metric(references, is_translation=True) is Metric.CHRF


@pytest.mark.parametrize(("margin", "ending"), [(8, "too few rows to tell"), (174, "to tell"), (30, "or take 30.0")])
def test_a_margin_that_contradicts_the_verdict_or_exceeds_the_scale_is_not_shown(margin, ending):
    assert Change(None, 14.4, margin, 0.25, Verdict.WITHIN_CHANCE).format(Metric.CHRF).endswith(ending)
