"""Bring the rows of a table of pairs into one form, and count those that have nothing to teach."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import chain

import msgspec

from hydra_node.datasets import preferences
from hydra_node.datasets.columns import Column, Kind, Role, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, row_flags, values
from hydra_node.datasets.readers.batches.rows import Batches, Record, Records, RowBatch, gather
from hydra_node.datasets.readers.pairs import layouts, verdicts
from hydra_node.datasets.readers.pairs.dialogues import DividedRow, UnusablePairError, read_answers
from hydra_node.datasets.readers.pairs.layouts import Layout
from hydra_node.datasets.readers.pairs.verdicts import Vote

FIRST = Column("answer_a", "messages", "completion")
SECOND = Column("answer_b", "messages", "rejected")
VOTES = "votes"
"""The columns of pairs that are read in order to be judged. A row's votes are a text such as "a,a,tie"."""
_NAMED_ROWS = 5
_SAMPLED_ROWS = 20
_NO_VERDICT = "without a verdict"


class PairRows:
    """Converts the rows of a table of pairs to the columns of `preferences`, and passes any other table on as it is.

    Args:
        options: The user's choices.
        to_judge: Whether to keep the answers in their order, as `FIRST` and `SECOND`, and pairs without a winner.

    Attributes:
        layout: The columns from which the pairs are read, or None if the table has none. `convert` sets it.
    """

    def __init__(self, options: ReadOptions, *, to_judge: bool = False) -> None:
        self.layout: Layout | None = None
        self._options = options
        self._to_judge = to_judge
        self._has_tools = False
        self._is_off = False
        self._reset()

    def _reset(self) -> None:
        self._left_out = defaultdict[str, _Rows](_Rows)
        self._kept = defaultdict[str, _Rows](_Rows)
        self._unread_fields = Counter[str]()
        self._rankings: set[bytes] = set()

    def turn_off(self) -> None:
        """Pass the table on as it is in all later passes."""
        self._is_off = True

    def convert(self, batches: Batches) -> Batches:
        """Make one pass over a table's batches, and yield the rows to read. The first batch decides what they are."""
        self._reset()
        first = next(batches, None)
        if first is None:
            return
        self.layout = None if self._is_off else self._find_layout(first)
        everything = chain([first], batches)
        yield from gather(self._pairs(everything, self.layout)) if self.layout else everything

    @property
    def roles(self) -> dict[str, tuple[Kind, Role]]:
        """The kind and the role of each converted column that training uses. Empty if the table has no pairs."""
        columns = (preferences.PROMPT, FIRST, SECOND) if self._to_judge else preferences.COLUMNS
        used = [*columns, *[preferences.TOOLS] * self._has_tools] if self.layout else []
        return {column.name: (column.kind, column.role) for column in used}

    def describe(self) -> Iterator[str]:
        """Yield lines for the user on how the latest pass has read the pairs, and on what it has left out."""
        if self.layout is None:
            return
        prompt = abbreviate([name for name in (self.layout.system, *self.layout.context) if name])
        judged = abbreviate(self.layout.verdicts or self.layout.scores)
        yield (
            f"reading pairs of answers from {abbreviate(self.layout.answers)}, "
            + (f"to the prompts in {prompt}" if self.layout.context else "whose common start is the prompt")
            + (f", judged by {judged}" if judged else "")
        )
        yield from (f"left out {rows.describe(reason)}" for reason, rows in self._left_out.items())
        yield from (f"kept {rows.describe(reason)}" for reason, rows in self._kept.items())
        if self._unread_fields:
            fields = abbreviate([f"{name[:60]} ({count:,})" for name, count in self._unread_fields.most_common()], 20)
            yield f"left out fields of messages, in so many rows: {fields}"

    def nothing_left(self, source: str) -> InvalidDataError:
        """Return the error for a `source` of which the latest pass has yielded no row."""
        if not self._left_out:
            return InvalidDataError(f"{source} has no rows")
        reasons = "; ".join(rows.describe(reason) for reason, rows in self._left_out.items())
        remedy = (
            "give each row a prompt and two different answers, or name other columns with --prompt and --completion"
        )
        if self.layout and _NO_VERDICT in self._left_out:
            remedy = (
                f"add a column 'winner' with {', '.join(self.layout.sides)} or tie, or name such a column with --label"
            )
        return InvalidDataError(f"{source} has no pair to learn from, but {reasons}", remedy=remedy)

    def _find_layout(self, batch: RowBatch) -> Layout | None:
        layout = layouts.find_layout(batch.columns, self._options)
        if layout is None or not (self._options.chosen or _has_answers(batch, layout)):
            return None
        layouts.require_columns(layout, batch.columns)
        return layout

    def _pairs(self, batches: Batches, layout: Layout) -> Records:
        zero, has_two = "", False
        for batch in batches:
            layout = self._find_layout(batch) or layout  # the files of a folder may differ
            for where, record in batch.records():
                if numbers := verdicts.numbers_in(record, layout):
                    zero, has_two = zero or where * ("0" in numbers), has_two or "2" in numbers
                try:
                    yield where, self._convert(where, record, layout)
                except UnusablePairError as error:
                    self._left_out[str(error)].add(where)
                except (ValueError, RecursionError) as error:
                    raise InvalidDataError(f"{where}, {error}") from error
        if zero and not has_two:
            raise InvalidDataError(
                f"{zero} has the verdict 0, and no row has 2, so 0 may mean a tie or the first answer",
                remedy="write first, second or tie",
            )

    def _convert(self, where: str, record: Record, layout: Layout) -> Record:
        votes = verdicts.read_votes(record, layout)
        answers = read_answers(record, layout)
        others = {name: cell for name, cell in record.items() if name not in layout.columns}
        pair: Record = {preferences.PROMPT.name: answers.prompt}
        if self._to_judge:
            pair |= {FIRST.name: answers.first, SECOND.name: answers.second, VOTES: ",".join(votes)}
        else:
            winner = _winner(votes, layout)
            if winner is Vote.SECOND:
                answers = answers._replace(first=answers.second, second=answers.first)
            others = _rename_twins(others, layout, winner)
            pair |= {preferences.CHOSEN.name: answers.first, preferences.REJECTED.name: answers.second}
            self._note_disagreement(where, answers, votes)
        if answers.tools:
            self._has_tools = True
            pair[preferences.TOOLS.name] = answers.tools
        self._unread_fields.update(answers.unread_fields)
        return pair | {_free_name(name, pair): cell for name, cell in others.items()}

    def _note_disagreement(self, where: str, ranked: DividedRow, votes: tuple[Vote, ...]) -> None:
        """Count a pair on which people disagree. It is kept, since the share of each side is what DPO estimates."""
        if len(set(votes)) > 1:
            self._kept["whose winner has a majority, but not all votes"].add(where)
        if _digest(ranked.prompt, ranked.second, ranked.first) in self._rankings:
            self._kept["that rank two answers the other way than an earlier row"].add(where)
        self._rankings.add(_digest(ranked.prompt, ranked.first, ranked.second))


class _Rows:
    """The number of some rows, and the locations of the first few."""

    def __init__(self) -> None:
        self._count = 0
        self._places: list[str] = []

    def add(self, where: str) -> None:
        self._count += 1
        if len(self._places) < _NAMED_ROWS:
            self._places.append(where)

    def describe(self, reason: str) -> str:
        first, *others = self._places
        file = first.rpartition(", ")[0]
        places = ", ".join([first, *(each.removeprefix(f"{file}, ") for each in others)])
        unnamed = self._count - len(self._places)
        return f"{self._count:,} row(s) {reason}: {places}" + (f" and {unnamed:,} more" if unnamed else "")


def _has_answers(batch: RowBatch, layout: Layout) -> bool:
    """Return whether the columns that are named like answers hold some, and not the marks or codes of a table."""
    cells = [cell for name in layout.answers for cell in batch.column(name).values[:_SAMPLED_ROWS]]
    if any(isinstance(cell, dict) or (isinstance(cell, list) and dict in map(type, cell)) for cell in cells):
        return True
    texts = {values.to_name(cell) for cell in cells if isinstance(cell, str | int | float)} - values.MISSING
    if layout.context and not layout.sides:  # the answers may well be bare numbers, or yes and no
        return not {text.lower() for text in texts} <= {"0", "1", "true", "false"}
    if layout.sides and not layout.context:  # two texts beside a label are more often a pair to classify
        return any(text.startswith(("[{", "Human:")) for text in texts)
    return not (row_flags.are_verdicts(texts) or all(map(values.is_number_or_date, texts)))


def _winner(votes: tuple[Vote, ...], layout: Layout) -> Vote:
    """Return the answer that won. Raises UnusablePairError if none did."""
    winner = verdicts.majority(votes)
    if not votes:
        raise UnusablePairError(_NO_VERDICT)
    if winner is Vote.TIE:
        raise UnusablePairError("that are ties")
    if winner is None:
        reason = "no answer has most votes" if layout.sides else "the rejected answer has the higher score"
        raise UnusablePairError(f"that are ambiguous, because {reason}")
    return winner


def _rename_twins(cells: Record, layout: Layout, winner: Vote) -> Record:
    """Return a row's further cells with names such as `chosen_model`, since `model_a` has lost its meaning."""
    ranks = ("chosen", "rejected") if winner is Vote.FIRST else ("rejected", "chosen")
    names = {name: f"{rank}_{stem}" for stem, *twins in layout.twins for rank, name in zip(ranks, twins, strict=True)}
    return {names.get(name, name): cell for name, cell in cells.items()} if layout.sides else cells


def _free_name(name: str, taken: Record) -> str:
    return f"original_{name}" if name in taken else name


def _digest(*parts: object) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=12).digest()
