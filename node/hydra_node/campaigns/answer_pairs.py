"""Get the pairs of answers that people are to judge: from a sponsor's file, or from one or two language models."""

import dataclasses
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from hydra_node.campaigns.prompts import require_no_contributors
from hydra_node.campaigns.request import CampaignRequest
from hydra_node.datasets import preferences
from hydra_node.datasets.columns import ChatMessage, Column, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.judgments import Prompt, prompt_text
from hydra_node.datasets.readers import Report, column_names, personal_data
from hydra_node.datasets.readers.pairs.rows import FIRST, SECOND
from hydra_node.datasets.readers.table import Table, open_table
from hydra_node.errors import InvalidOptionError
from hydra_node.session.session import Session
from hydra_node.storage import datasets
from hydra_node.system.terminal import pluralize

_PROMPT_NAMES = ("prompts?", "messages|conversations?", "questions?", "instructions?", "quer(y|ies)|problem|text")
_MODEL_NAMES = (("model_?(a|1)", "model_?(b|2)"), ("chosen_model|model_chosen", "rejected_model|model_rejected"))
_TEMPERATURE = 0.8
"""Even two models are sampled, or a judge who has one of them could have it repeat its own answers."""


class PairToJudge(NamedTuple):
    """A `prompt` with two `answers`, and the names of the `models` that have written them if those are known."""

    prompt: Prompt
    answers: tuple[str, str]
    models: tuple[str, str] | None = None


class WrittenAnswer(Protocol):
    """What a language model has answered, and whether it has finished before its limit."""

    @property
    def text(self) -> str: ...

    @property
    def is_complete(self) -> bool: ...


Answerer = Callable[..., Sequence[WrittenAnswer]]
"""A function like `jobs.answering.answer_chats`, without its session."""


def read_pairs(session: Session, request: CampaignRequest, source: str) -> list[PairToJudge]:
    """Read the pairs that a sponsor has passed as `--pairs`. Any verdicts in the file are ignored.

    Raises:
        InvalidDataError: The file has no pairs of answers, or has personal data.
    """
    with open_table(source, request.columns, session.note, publishes=True, to_judge=True) as table:
        if not table.has_pairs:
            raise InvalidDataError(
                f"{table.name} has no pairs of answers",
                expected="the columns prompt, answer_a and answer_b",
                remedy="rename its columns; or, to have a model write the answers, pass --prompts and --answers-from",
            )
        columns = {each.name: each for each in (preferences.PROMPT, FIRST, SECOND)}
        table.check_flags(columns)
        named = _model_columns(table)
        rows = [row for _, row in table.rows(columns | {name: Column(name, "text", "unused") for name in named})]
    plain = [row for row in rows if all(map(_is_plain_text, (row[FIRST.name], row[SECOND.name])))]
    if len(plain) < len(rows):
        session.note(
            f"left out {pluralize(len(rows) - len(plain), 'pair')} with tool calls or answers of several turns"
        )
    return [_to_pair(row, named) for row in plain]


def write_pairs(session: Session, request: CampaignRequest, source: str, answer: Answerer) -> list[PairToJudge]:
    """Let the models of a request answer the prompts in the file `source`: one model twice, or two models once each.

    Raises:
        HydraError: The file has no prompts, or a model cannot be run.
    """
    prompts = _read_prompts(session, request, source)
    models = [*request.answers_from, *request.answers_from][:2]
    written = [
        answer(
            _job_or_name(model),
            prompts,
            max_tokens=request.answer_tokens,
            temperature=_TEMPERATURE,
            seed=secrets.randbits(31),
        )
        for model in models
    ]
    if cut := sum(bool(each.text) and not each.is_complete for own in written for each in own):
        limit = f"{request.answer_tokens:,} tokens; to allow longer ones, raise --answer-tokens"
        session.note(f"{pluralize(cut, 'answer')} of {2 * len(prompts):,} end at the limit of {limit}")
    first, second = (f"job {each}" if isinstance(_job_or_name(each), int) else each for each in models)
    pairs = [
        PairToJudge(prompt, (_clean(one.text), _clean(other.text)), (first, second))
        for prompt, one, other in zip(prompts, *written, strict=True)
    ]
    return _usable(pairs, session.note, keeps_personal_data=request.columns.personal_data == "keep")


def _job_or_name(model: str) -> int | str:
    return int(model) if model.isdecimal() and not Path(model).exists() else model


def _clean(text: str) -> str:
    """Remove what no item may hold, and the spaces by which a judge could tell one model's template from another's."""
    return text.replace("\0", "").strip()


def _usable(pairs: Sequence[PairToJudge], report: Report, *, keeps_personal_data: bool) -> list[PairToJudge]:
    def fault(pair: PairToJudge) -> str:
        if not all(pair.answers):
            return "an answer is empty"
        if pair.answers[0] == pair.answers[1]:
            return "both answers are the same"
        has_personal_data = not keeps_personal_data and any(map(personal_data.find, pair.answers))
        return "an answer seems to have personal data" if has_personal_data else ""

    faults = list(map(fault, pairs))
    for reason, count in Counter(filter(None, faults)).items():
        report(f"left out {pluralize(count, 'prompt')} for which {reason}")
    return [pair for pair, reason in zip(pairs, faults, strict=True) if not reason]


def _read_prompts(session: Session, request: CampaignRequest, source: str) -> list[Prompt]:
    options = dataclasses.replace(request.columns, by_line=source.lower().endswith(".txt"))
    with datasets.open_source(session, source, options) as table:
        require_no_contributors(table)
        names = _prompt_columns(table)
        is_chat = table.profiles[names[0]].kind == "messages"
        columns = {name: Column(name, "messages" if is_chat else "text", "prompt") for name in names}
        table.check_flags(columns)
        rows = [row for _, row in table.rows(columns)]
    found = (
        _up_to_last_question(row[names[0]] or [])
        if is_chat
        else "\n\n".join(filter(None, (row[name].strip() for name in names)))
        for row in rows
    )
    prompts = list({prompt_text(each): each for each in found if each}.values())
    if not prompts:
        raise InvalidDataError(f"{table.name} has no prompt", remedy="write one on each line of a .txt file")
    if len(prompts) < len(rows):
        session.note(f"left out {pluralize(len(rows) - len(prompts), 'prompt')} that are blank or repeated")
    return prompts


def _prompt_columns(table: Table) -> list[str]:
    """Return the columns that make up a prompt."""
    columns, options = list(table.profiles), table.options
    if named := not table.has_pairs and (options.prompt or options.messages or options.text):
        names = [named] if named in columns else named.split(",")
        if absent := [each for each in names if each not in columns]:
            raise InvalidOptionError(f"{table.name} has no column {absent[0]!r}", expected=abbreviate(columns, 20))
        return names
    usual = [name for pattern in _PROMPT_NAMES for name in columns if column_names.matches(pattern, name)]
    if not usual and len(columns) > 1:
        remedy = "name the column with --prompt, or save a .txt file with one on each line"
        raise InvalidDataError(f"{table.name} has no column of prompts", remedy=remedy)
    if usual and column_names.matches("instructions?", usual[0]):  # Alpaca's layout
        return [usual[0], *(name for name in columns if column_names.matches("input|context", name))]
    return (usual or columns)[:1]


def _up_to_last_question(messages: Sequence[ChatMessage]) -> Prompt:
    end = max((at + 1 for at, each in enumerate(messages) if each["role"] == "user"), default=0)
    return _simplest(list(messages[:end]))


def _simplest(messages: list[ChatMessage]) -> Prompt:
    """Return a conversation as a text if it is only one message of the user."""
    return messages[0]["content"] if [each["role"] for each in messages] == ["user"] else messages


def _is_plain_text(answer: Sequence[ChatMessage]) -> bool:
    return len(answer) == 1 and bool(answer[0]["content"].strip()) and "tool_calls" not in answer[0]


def _model_columns(table: Table) -> list[str]:
    for patterns in _MODEL_NAMES:
        names = [name for pattern in patterns for name in table.profiles if column_names.matches(pattern, name)]
        if len(names) == 2:
            return names
    return []


def _to_pair(row: Mapping[str, Any], model_columns: Sequence[str]) -> PairToJudge:
    answers = _clean(row[FIRST.name][0]["content"]), _clean(row[SECOND.name][0]["content"])
    first, second = [(row[name] or "").strip() for name in model_columns] or ["", ""]
    return PairToJudge(_simplest(row[preferences.PROMPT.name]), answers, (first, second) if first and second else None)
