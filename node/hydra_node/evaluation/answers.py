"""Let language models answer the prompts of a test set, score what they write, and save each answer."""

import csv
import io
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hydra_node.datasets import languages
from hydra_node.datasets.columns import Column, Row
from hydra_node.datasets.readers.values import defuse_formula
from hydra_node.evaluation.answer_metrics import score_answer
from hydra_node.evaluation.groups import Group
from hydra_node.evaluation.metrics import UNSCORED, Metric, Prediction
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.models.huggingface.tasks.chat import Dialogue, response_indices, to_dialogue

_MOST_TOKENS = 1024
_REASONING_TOKENS = 256  # a model may work a number out, although the reference is only that number
_SPARE_TOKENS = 16


class Question(NamedTuple):
    """A test row as the `dialogue` that a model answers, the user's last `words` in that, and the true `reference`."""

    dialogue: Dialogue
    words: str
    reference: str


class WrittenAnswers(NamedTuple):
    """A model's scored answer for each test row, and `warnings` about those answers."""

    predictions: list[Prediction]
    warnings: list[str]


def find_questions(columns: Sequence[Column], rows: Iterable[Row]) -> list[Question | None]:
    """Return what each row asks before its last response, or None if it has no response in words."""
    return [_question(to_dialogue(columns, row), languages.instruction(columns)) for row in rows]


def _question(dialogue: Dialogue, instruction: str) -> Question | None:
    messages = [*dialogue.prompt, *dialogue.completion]
    turns = response_indices(messages, len(dialogue.prompt))
    if not turns or not (reference := messages[turns[-1]]["content"].rpartition("</think>")[2].strip()):
        return None
    asked = messages[: turns[-1]]
    words = asked[-1]["content"].removeprefix(instruction)
    return Question(Dialogue(asked, [], dialogue.tools), words, reference) if words.strip() else None


def write_answers(
    folder: Path, name: str, questions: Sequence[Question | None], metric: Metric, max_tokens: int | None
) -> WrittenAnswers:
    """Let the model in `folder` answer the `questions` greedily, and score its answers. Blocking.

    Args:
        folder: An export, or any language model of transformers.
        name: What the reports of progress call the model.
        questions: One for each test row. A row without one is not scored.
        metric: chrF, or a kind of exact match.
        max_tokens: The most tokens in an answer. By default, that follows from the longest reference.
    """
    from hydra_node.models.huggingface.generation import Writer  # importing transformers takes seconds

    writer = Writer.load(folder)
    asked = {row: each for row, each in enumerate(questions) if each}
    longest = max(len(writer.tokenizer.tokenize(each.reference)) for each in asked.values())
    least = _REASONING_TOKENS if metric is Metric.NUMBER_MATCH else 0
    limit = max_tokens or max(least, min(_MOST_TOKENS, longest * 3 // 2 + _SPARE_TOKENS))
    written = writer.answer_all(
        [each.dialogue for each in asked.values()], limit, stage=f"writing the answers of {name}"
    )
    answers = {row: answer for row, answer in zip(asked, written, strict=True) if answer.tokens}
    predictions = [
        score_answer(metric, answers[row].text, asked[row].reference) if row in answers else UNSCORED
        for row in range(len(questions))
    ]
    warnings = []
    if blank := sum(not each.text for each in answers.values()):
        warnings.append(f"{blank:,} of the {len(answers):,} answers are blank")
    if cut := sum(not each.is_complete for each in answers.values()):
        warnings.append(f"{cut:,} of the {len(answers):,} answers were cut off; the limit was {limit:,} tokens")
    return WrittenAnswers(predictions, warnings)


def save_answers(
    file: Path,
    questions: Sequence[Question | None],
    groupings: Sequence[Sequence[Group]],
    by_model: Mapping[str, Sequence[Prediction]],
) -> None:
    """Write each test row's groups, prompt and reference with every model's answer and score, as CSV or JSON Lines.

    In CSV, an apostrophe precedes any text that a spreadsheet would take for a formula.
    """
    records = []
    for row, question in enumerate(questions):
        if question is None:
            continue
        record: dict[str, Any] = {"row": row + 1}
        record |= {f"group: {each.subject}": each.value for grouping in groupings for each in grouping[row]}
        record |= {"prompt": question.words, "reference": question.reference}
        for name, predictions in by_model.items():
            scored = predictions[row]
            record[f"answer: {name}"] = scored.answer if scored.size else None
            record[f"score: {name}"] = round(scored.total, 2) if scored.size else None
        records.append(record)
    with atomic_write(file) as opened:
        if file.suffix.lower() == ".jsonl":
            opened.writelines(f"{json.dumps(each, ensure_ascii=False)}\n".encode() for each in records)
            return
        text = io.StringIO()
        table = [list(records[0]), *(list(each.values()) for each in records)]
        csv.writer(text).writerows([defuse_formula(c) if isinstance(c, str) else c for c in cells] for cells in table)
        opened.write(text.getvalue().encode("utf-8-sig"))  # without the mark, Excel garbles the letters
