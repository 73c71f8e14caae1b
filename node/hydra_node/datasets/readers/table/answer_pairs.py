"""Read pairs of answers that people are to judge, or whose single votes are needed."""

from pathlib import Path
from typing import NamedTuple

from hydra_node.datasets import preferences
from hydra_node.datasets.columns import ChatMessage, Column, Row
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.pairs.rows import FIRST, SECOND, VOTES
from hydra_node.datasets.readers.pairs.verdicts import Vote
from hydra_node.datasets.readers.table import open_table


class AnswerPair(NamedTuple):
    """Two different answers to one prompt, in the order of their file.

    Attributes:
        where: The location of the row, for messages.
        prompt: The messages before the answers.
        first: The first answer, which is one message of the assistant unless that calls tools.
        second: The second answer.
        votes: The judgments that the file has, if any. A row with `chosen` and `rejected` has one for its first answer.
    """

    where: str
    prompt: list[ChatMessage]
    first: list[ChatMessage]
    second: list[ChatMessage]
    votes: tuple[Vote, ...]


def read_answer_pairs(
    source: str | Path, options: ReadOptions, report: Report, *, publishes: bool = False
) -> list[AnswerPair]:
    """Return the pairs of answers in a file or a folder, including ties and pairs that nobody has judged.

    The arguments are those of `open_table`. Rows with an empty answer or two equal ones are reported and left out.

    Raises:
        InvalidDataError: The source is unreadable, has no pairs, or has personal data that it would publish.
    """
    with open_table(source, options, report, publishes=publishes, to_judge=True) as table:
        if not table.has_pairs:
            raise InvalidDataError(
                f"{table.name} has no pairs of answers",
                expected="the columns prompt, answer_a and answer_b",
                remedy="rename its columns",
            )
        columns = {each.name: each for each in (preferences.PROMPT, FIRST, SECOND, Column(VOTES, "text", "unused"))}
        table.check_flags(columns)
        return [_to_pair(where, row) for where, row in table.rows(columns)]


def _to_pair(where: str, row: Row) -> AnswerPair:
    votes = tuple(Vote(each) for each in (row[VOTES] or "").split(",") if each)
    return AnswerPair(where, row[preferences.PROMPT.name], row[FIRST.name], row[SECOND.name], votes)
