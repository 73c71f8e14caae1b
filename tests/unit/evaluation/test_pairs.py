"""A model that has learned only the length of answers is told from one that judges them."""

import random

import pytest

from hydra_node.evaluation.pair_text import describe_pairs, warn_of_length
from hydra_node.evaluation.pairs import PairScores, rank_by_gain, report_on_pairs


def report(gain):
    """People choose the longer answer in three pairs of four. `gain` is the model's, given both lengths."""
    draw = random.Random(0)
    lengths = [(30, 10) if number % 4 else (10, 30) for number in range(120)]
    start = [PairScores(-2.0 * chosen, -2.0 * rejected, chosen, rejected) for chosen, rejected in lengths]
    trained = [each._replace(chosen=each.chosen + gain(*each[2:], draw)) for each in start]
    return report_on_pairs(trained, start, variance_factor=1)


@pytest.mark.parametrize(
    ("gain", "rule"),
    [
        (lambda chosen, rejected, draw: chosen - rejected + draw.gauss(0, 10), "longer"),
        (lambda chosen, rejected, draw: rejected - chosen + draw.gauss(0, 10), "shorter"),
        (lambda _chosen, _rejected, draw: draw.gauss(1, 1), ""),
        (lambda _chosen, _rejected, draw: draw.gauss(0, 1), ""),
    ],
    ids=["longer", "shorter", "good judge", "chance"],
)
def test_only_a_rule_of_length_is_called_one(gain, rule):
    found = report(gain)
    assert found.follows_length == rule
    assert [f"merely favor {rule} answers" in each for each in warn_of_length(found)] == [True] * bool(rule)


def test_the_report_has_the_score_of_length_alone():
    lines = "\n".join(describe_pairs(report(lambda chosen, rejected, _: chosen - rejected)))
    assert "always choosing the longer answer: accuracy 75.0%" in lines
    assert "where people chose the longer answer: accuracy 100.0%" in lines
    assert "where people chose the shorter answer: accuracy 0.0%" in lines


def test_an_unchanged_model_scores_a_half_and_an_unread_pair_nothing():
    scores = [PairScores(-3, -9, 2, 2), None]
    assert [each[:2] for each in rank_by_gain(scores, scores)] == [(0.5, 1), (0, 0)]
