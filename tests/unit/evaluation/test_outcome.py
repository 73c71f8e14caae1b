"""Groups, intervals and verdicts are right."""

import numpy as np
import pytest
from msgspec.structs import replace

from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.evaluation import groups, outcome_text
from hydra_node.evaluation.comparison import count_confusions
from hydra_node.evaluation.holdout import HoldoutRows
from hydra_node.evaluation.metrics import Metric, Prediction, Verdict
from hydra_node.evaluation.results import Outcome, SliceKind
from hydra_node.evaluation.statistics import score_slices
from hydra_node.jobs import records
from tests.support.scores import summarize


def test_each_number_is_a_group_of_its_own():
    found = groups.by_column(Column("x", "number"), [1, 1.0, 2, None])
    assert {", ".join(map(str, group)) for group in found} == {"x=1", "x=2", "x=(missing)"}


def test_eleven_rows_give_a_wide_interval():
    score = summarize("a" * 11, [1] * 10 + [0])[0].score
    assert (score.value, score.low, score.high) == pytest.approx((0.909, 0.623, 0.984), abs=1e-3)


@pytest.mark.parametrize("metric", [Metric.ACCURACY, Metric.RMSE])
def test_a_gain_and_a_loss_are_found_behind_an_unchanged_total(metric):
    # The two intervals of 50% and 60% overlap, so only a paired test can tell them apart.
    before, after = ([row < right for right in rights for row in range(100)] for rights in ((50, 60, 50), (60, 50, 52)))
    slices = summarize("a" * 100 + "b" * 100 + "c" * 100, after, before, metric)
    rise, fall = [Verdict.BETTER, Verdict.WORSE][:: 1 if metric is Metric.ACCURACY else -1]
    assert [each.change.verdict for each in slices] == [
        Verdict.WITHIN_CHANCE,
        rise,
        fall,
        Verdict.WITHIN_CHANCE,
    ]


def test_one_lucky_class_among_many_is_chance():
    assert summarize("a" * 6, [1] * 6, [0] * 6)[1].change.verdict is Verdict.BETTER
    assert summarize("a" * 6 + "bcdefg", [1] * 12, [0] * 6 + [1] * 6)[1].change.verdict is Verdict.WITHIN_CHANCE


def test_a_card_renders_no_markup_of_a_class():
    overall, *slices = summarize(["<img src=x>|\n# a"] * 10, [1] * 10)
    outcome = Outcome(job=1, model="job 1", test="t", metric=Metric.ACCURACY, overall=overall, slices=slices)
    card = outcome_text.format_for_card(outcome)
    assert "=<img" not in card and "\n# a" not in card and "| 10 | 100.0% | 72.2% to 100.0% |" in card


@pytest.mark.parametrize("kind", [SliceKind.GROUP, SliceKind.SUBGROUP])
def test_a_card_names_no_group_of_very_few_rows(kind):
    overall, large, tiny = summarize("a" * 10 + "b" * 9, [1] * 19, [0] * 19)
    slices = [replace(large, name="village=north", kind=kind), replace(tiny, name="village=lake", kind=kind)]
    assert tiny.rows == 9 and tiny.change.verdict is Verdict.BETTER  # so that the findings would name it too
    outcome = Outcome(
        job=2, model="job 2", reference="job 1", test="t", metric=Metric.ACCURACY, overall=overall, slices=slices
    )
    card = outcome_text.format_for_card(outcome)
    assert "| village=north | 10 |" in card and "lake" not in card and "1 with fewer than 10 rows" in card
    assert "village=lake" in outcome_text.format_for_terminal(outcome)


def test_a_damaged_outcome_cannot_fail_an_export(tmp_path, caplog):
    overall, *slices = summarize("ab", [1.5, 2], [1, 1], Metric.LOSS)
    outcome = Outcome(
        job=2, model="job 2", reference="job 1", test="t", metric=Metric.LOSS, overall=overall, slices=slices
    )
    records.save_outcome(tmp_path, "cid", outcome)
    assert records.load_outcome(tmp_path, "cid") == outcome
    next(tmp_path.rglob("*.json")).write_text("{")
    assert records.load_outcome(tmp_path, "cid") is None and "ignoring" in caplog.text


def test_warnings_for_the_model_card_quote_no_private_cell(tmp_path):
    (tmp_path / "test.csv").write_text("employer,label\nAda's Bakery,yes\nstate,yes\n,yes\nAda's Bakery,yes\n")
    trained = [Column("employer", "category", names=("state",)), Column("label", "category", "label", names=("yes",))]
    with open_table(tmp_path / "test.csv", ReadOptions(), print) as table:
        (warning,) = HoldoutRows.read(table, trained).warnings(0)
    assert "employer" in warning and "Ada" not in warning
    assert warning.startswith("2 row(s)")


def test_the_word_error_of_a_group_is_its_errors_over_its_words():
    parts = groups.split_into_slices(range(4), [], [groups.by_name("speaker", "aabb")])
    predictions = [Prediction(errors, words) for errors, words in [(1, 1), (0, 9), (2, 4), (2, 6)]]
    slices = score_slices(Metric.WORD_ERROR, parts, predictions, [each._replace(total=1) for each in predictions])
    assert [each.score.value for each in slices] == pytest.approx([0.25, 0.1, 0.4])
    assert [each.change.difference for each in slices] == pytest.approx([0.05, -0.1, 0.2])


def test_a_few_flawless_clips_give_no_interval():
    parts = groups.split_into_slices(range(4), [], [])
    [overall] = score_slices(Metric.WORD_ERROR, parts, [Prediction(0, 1)] * 4)
    assert (overall.score.value, overall.score.high) == (0, None)


def test_a_large_confusion_matrix_keeps_the_mistakes_and_every_row():
    names = [f"class {number}" for number in range(40)]
    found = count_confusions([*names, "wolf"], [*names, "zebra"])
    assert np.shape(found.counts) == (21, 21) and np.sum(found.counts) == 41
    assert found.counts[found.classes.index("wolf")][found.classes.index("zebra")] == 1
