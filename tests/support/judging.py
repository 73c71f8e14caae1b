"""Pairs of answers whose better one a reader can tell, but not by its length or its place."""

import random

from hydra_node.datasets import judgments
from hydra_node.datasets.judgments import Choice


def sums(count, seed=0):
    """Return the rows of a file of pairs. The right answer says "is", and the wrong one says "was"."""
    draw, rows = random.Random(seed), []
    for number in range(count):
        answers = [f"It is {2 * number}", f"It was {2 * number + 1}"]
        answers = [each + " yes" * draw.randrange(5) for each in answers]
        rows.append({"prompt": f"{number} and {number}?", "answer_a": answers[0], "answer_b": answers[1]})
    return rows


def posted(count, seed=0):
    return [judgments.blind_pair(*row.values()) for row in sums(count, seed)]


def right_choice(pair):
    return Choice.A if pair["answer_a"].startswith("It is") else Choice.B
