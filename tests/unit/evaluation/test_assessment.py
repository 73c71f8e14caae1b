"""A job exports its trained model only if the held-out rows support that, and claims no more than they do."""

import numpy as np
import pytest

from hydra_node.evaluation import statistics
from hydra_node.evaluation.assessment import assess
from hydra_node.evaluation.metrics import Estimate, Metric, Prediction, Verdict, predict_label
from hydra_node.evaluation.results import Assessment, Baseline, Validation
from hydra_node.evaluation.transcripts import count_character_errors
from hydra_node.evaluation.validation_text import (
    describe_assessment,
    describe_conclusion,
    describe_examples,
    warn_of_strong_baseline,
)

SCORE = Estimate(0.75, 0.7, 0.8, 300)


def answers(right: list[bool]) -> list[Prediction]:
    """Return the predictions for rows of two alternating classes, given which of them are right."""
    return [predict_label("ab"[(row + (not is_right)) % 2], "ab"[row % 2]) for row, is_right in enumerate(right)]


def validation(*, is_named: bool = False, has_failed: bool = False) -> Validation:
    free = Baseline(
        method="character n-grams", metric=Metric.ACCURACY, score=SCORE, held_out=SCORE, has_failed=has_failed
    )
    return Validation(baseline=free, may_export_baseline=not is_named)


def duel(rows: int, wins: int, losses: int, *, is_named: bool = False) -> Assessment:
    """Assess a trained model that alone is right in `wins` rows, and alone wrong in `losses`."""
    ties = [True] * (rows - wins - losses)
    trained, free = ([side] * wins + [not side] * losses + ties for side in (True, False))
    found = assess(Metric.ACCURACY, validation(is_named=is_named), answers(trained), answers(free))
    assert found
    return found


def test_a_lead_of_three_rows_in_twenty_is_no_win() -> None:
    found = duel(20, wins=4, losses=1)
    assert found.exports_baseline and found.change.verdict is Verdict.WITHIN_CHANCE
    assert "better" not in describe_conclusion(
        found
    ) and "the baseline is the safer choice, and is exported" in describe_conclusion(found)


@pytest.mark.parametrize(
    ("rows", "wins", "losses", "exports_trained"),
    [
        (20, 0, 0, False),
        (20, 9, 0, True),
        (100, 3, 0, True),
        (100, 17, 13, False),
        (2000, 41, 40, True),
        (2000, 40, 41, False),
    ],
)
def test_the_trained_model_must_be_as_good_and_not_possibly_much_worse(rows, wins, losses, exports_trained) -> None:
    assert duel(rows, wins, losses).exports_baseline is not exports_trained


def test_a_named_model_is_exported_with_the_same_sentence() -> None:
    named, default = duel(100, 2, 20, is_named=True), duel(100, 2, 20)
    assert default.exports_baseline and not named.exports_baseline
    opening = "the trained model is worse than the baseline (character n-grams): -18.0 points"
    assert all(
        describe_conclusion(each).startswith(opening) and "the baseline wins" in describe_conclusion(each)
        for each in (named, default)
    )


@pytest.mark.parametrize("has_free_failed", [False, True])
def test_one_answer_for_everything_is_a_failure_however_accurate(has_free_failed: bool) -> None:
    truths = ["common"] * 95 + ["rare"] * 5
    constant = [predict_label("common", truth) for truth in truths]
    guesses = (
        constant
        if has_free_failed
        else [predict_label(("common", "rare")[row > 84], truths[row]) for row in range(100)]
    )
    found = assess(Metric.ACCURACY, validation(has_failed=has_free_failed), constant, guesses)
    assert found and found.has_failed and describe_conclusion(found).startswith("FAILED")
    assert found.exports_baseline or has_free_failed


def test_held_out_rows_of_one_class_prove_nothing() -> None:
    constant = [predict_label("common", "common")] * 30
    found = assess(Metric.ACCURACY, validation(), constant, constant)
    assert found and "all held-out rows have the same class" in describe_assessment(found)[-1]


def test_a_language_model_is_compared_with_the_untrained_one_and_both_are_quoted() -> None:
    trained = [Prediction(20 + row % 3, 10, "new\x1b", "truth", "opening") for row in range(30)]
    untrained = [Prediction(30 + row % 2, 10, "old", "truth", "opening") for row in range(30)]
    found = assess(Metric.BITS_PER_BYTE, Validation(), trained, untrained)
    assert found and not found.exports_baseline and not found.has_failed
    assert (found.trained.value, found.change.reference.value) == pytest.approx((2.1, 3.05))
    assert "is better than the untrained model" in describe_conclusion(found)
    shown = "\n".join(describe_examples(found))
    assert "old" in shown and "new" in shown and "\x1b" not in shown


@pytest.mark.parametrize(("gain", "fewest", "most"), [(0.0, 0, 10), (0.1, 150, 200)])
def test_better_is_rare_between_equal_models_and_usual_after_a_gain_of_ten_points(gain, fewest, most) -> None:
    random = np.random.default_rng(0)
    called_better = 0
    for _ in range(200):
        # The models disagree on 30% of the rows, as two different classifiers of sentiment do.
        winners = random.choice(3, 300, p=[0.15 + gain / 2, 0.15 - gain / 2, 0.7])
        ours, theirs = ([Prediction(float(each != loser), 1) for each in winners] for loser in (1, 0))
        called_better += statistics.compare(Metric.ACCURACY, ours, theirs).verdict is Verdict.BETTER
    assert fewest <= called_better <= most


def test_copies_of_a_few_rows_prove_no_more_than_those_rows() -> None:
    trained, free = answers([True] * 10) * 20, answers([True] * 8 + [False] * 2) * 20
    copies = Validation(design_effect=statistics.design_effect(dict.fromkeys(range(10), 20)))
    found = assess(Metric.ACCURACY, copies, trained, free)
    assert found and found.change.verdict is Verdict.WITHIN_CHANCE and (found.trained.low or 1) < 0.75


def test_rows_of_other_classes_expose_a_model_that_knows_only_the_held_out_one() -> None:
    constant = [predict_label("common", "common")] * 100
    found = assess(Metric.ACCURACY, validation(), constant, constant, [predict_label("common", "rare")])
    assert found and found.has_failed and found.exports_baseline


def test_a_default_language_model_that_training_has_spoiled_is_exported_untrained() -> None:
    trained, untrained = ([Prediction(bits + row % 3, 10) for row in range(30)] for bits in (40, 30))
    found = assess(Metric.BITS_PER_BYTE, Validation(may_export_baseline=True), trained, untrained)
    assert found and describe_conclusion(found).endswith("the untrained model wins, and is exported")


def test_an_export_that_may_only_know_the_common_class_says_so() -> None:
    rows = answers([True] * 70 + [False] * 30)
    for share, is_warned in ((0.5, False), (0.74, True)):
        free = Baseline(method="trees", metric=Metric.ACCURACY, score=SCORE, held_out=SCORE, commonest_share=share)
        found = assess(Metric.ACCURACY, Validation(baseline=free, may_export_baseline=True), rows, rows)
        assert found and ("most common class scores" in "".join(found.caveats)) is is_warned


@pytest.mark.parametrize(("accuracy", "exports_trained"), [(0.97, True), (0.8, False)])
def test_a_slight_lead_must_outweigh_what_the_free_model_gains_from_the_held_out_rows(accuracy, exports_trained):
    score = Estimate(accuracy, None, None, 1000)
    free = Baseline(method="frozen embeddings", metric=Metric.ACCURACY, score=score, held_out=score, fitted_rows=1000)
    trained, reference = (answers([side] * 2 + [True] * 98) for side in (True, False))
    found = assess(Metric.ACCURACY, Validation(baseline=free, may_export_baseline=True), trained, reference)
    assert found and found.exports_baseline is not exports_trained


def test_speech_is_reported_for_both_models_by_speaker_with_its_loops() -> None:
    def heard(*texts: str) -> list[Prediction]:
        return [Prediction(*count_character_errors("ab cd", text), text, "ab cd") for text in texts]

    trained = heard("ab cd", "ab cx", "ab " * 9, "ab cd")
    held_out = Validation(speaker_names=("ann", "ann", "bo", "bo"))
    found = assess(Metric.CHARACTER_ERROR, held_out, trained, heard("x", "y", "xb cd", "z"))
    assert found
    _, overall, before, weakest, _, strongest, *_ = describe_assessment(found)
    assert overall.startswith("trained model: character error") and "repeats itself on 1 of 4 clips" in overall
    assert before.startswith("untrained model: character error 80.0% (") and "word error 87.5% (" in before
    assert weakest.startswith("speaker=bo, trained model") and "1 of 2 clips" in weakest
    assert strongest.startswith("speaker=ann, trained model: character error 10.0% (")


def test_a_perfect_score_names_the_classes_that_it_does_not_cover() -> None:
    rows = answers([True] * 40)
    baseline = Baseline(method="trees", metric=Metric.ACCURACY, score=SCORE, held_out=SCORE, classes=("a", "b", "oak"))
    found = assess(Metric.ACCURACY, Validation(baseline=baseline), rows, rows)
    assert found and found.trained.value == 1
    [caveat] = found.caveats
    assert "no held-out row has" in caveat and "oak" in caveat


@pytest.mark.parametrize(
    ("rows", "verdict"), [(2, Verdict.WITHIN_CHANCE), (5, Verdict.WITHIN_CHANCE), (8, Verdict.BETTER)]
)
def test_a_handful_of_rows_shows_no_gain_however_large(rows: int, verdict: Verdict) -> None:
    trained = [Prediction(1 + row / 10, 100) for row in range(rows)]
    untrained = [Prediction(90, 100)] * rows
    assert statistics.compare(Metric.CHARACTER_ERROR, trained, untrained).verdict is verdict


def test_a_warning_gives_the_baseline_figure_of_the_plan() -> None:
    held_out = [Prediction(1, 1)] * 40
    start = statistics.compare(Metric.ACCURACY, [Prediction(0, 1)] * 40, held_out)
    score = Estimate(0.985, 0.96, 0.99, 300)
    baseline = Baseline(method="trees", metric=Metric.ACCURACY, score=score, held_out=start.reference, untrained=start)
    assert warn_of_strong_baseline(baseline, is_paid=False).endswith("whose accuracy is 98.5%")


def test_a_plan_warns_of_a_baseline_that_cannot_be_beaten() -> None:
    perfect = Estimate(1.0, 0.98, 1.0, 300)
    for score, is_warned in ((perfect, True), (SCORE, False)):
        baseline = Baseline(method="trees", metric=Metric.ACCURACY, score=score, held_out=score)
        assert ("may gain nothing" in warn_of_strong_baseline(baseline, is_paid=False)) is is_warned


def test_a_rival_that_repeats_itself_once_does_not_hide_that_it_is_far_worse():
    trained = [Prediction(7 + row % 5, 80) for row in range(16)]
    looping = [Prediction(3000, 80), *(Prediction(55 + row % 7, 80) for row in range(15))]
    assert statistics.compare(Metric.CHARACTER_ERROR, trained, looping).p_value < 0.001
    assert statistics.compare(Metric.CHARACTER_ERROR, trained, [looping[0], *trained[1:]]).p_value > 0.05
