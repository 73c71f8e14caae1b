"""Separate a row's prompt from its two answers, whether they are texts, messages, or whole dialogues."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, NamedTuple

from hydra_node.datasets.columns import ChatMessage
from hydra_node.datasets.readers import conversations, values
from hydra_node.datasets.readers.batches.rows import Record
from hydra_node.datasets.readers.column_names import matches
from hydra_node.datasets.readers.pairs.layouts import Layout

Messages = list[ChatMessage]

_TRANSCRIPTS = (
    re.compile(r"(?:\A\s*+|\r?\n\r?\n)(Human|Assistant):"),
    re.compile(r"<\|im_start\|>(system|user|assistant)\b"),
)
"""What begins a turn in a dialogue that is written as one text: in Anthropic's datasets, and in ChatML."""
_END_OF_TURN = "<|im_end|>"
_MIN_QUOTE = 20  # characters. A shorter text may lie within another by chance.
_HISTORY = "(chat_|conversation_)?history"


class UnusablePairError(Exception):
    """A well-formed row is no pair to learn from. The message continues the words "3 row(s)"."""


class DividedRow(NamedTuple):
    """A prompt and two different answers to it, as chat messages.

    Attributes:
        prompt: The messages before the answers.
        first: The first answer, which is one message of the assistant unless that calls tools.
        second: The second answer.
        tools: The tools that the assistant may call, as the row gives them, or None.
        unread_fields: The names of the fields of messages that were left out.
    """

    prompt: Messages
    first: Messages
    second: Messages
    tools: Any
    unread_fields: frozenset[str]


def read_answers(record: Record, layout: Layout) -> DividedRow:
    """Return the prompt and the two answers of a row.

    Raises:
        UnusablePairError: The prompt or an answer is missing, or the row does not compare two answers to one prompt.
        ValueError: A cell is malformed.
    """
    reader = _CellReader(record)
    first, second = map(reader.read, layout.answers)
    # UltraFeedback repeats the chosen dialogue under the name `messages`.
    given = _join([cell for cell in map(reader.read, layout.context) if isinstance(cell, str) or cell != first])
    if isinstance(first, str) and isinstance(second, str):
        given, first, second = _without_common_text(given, first, second)
    first, second = _as_answer(first), _as_answer(second)
    if not given and not _has_question(second):  # only the chosen answer stands in its dialogue
        given = first[:-1]
    if _has_question(first) and any(_gist(each) not in map(_gist, first) for each in _questions(given)[-1:]):
        reader.unread_fields.add("a prompt that the dialogues lack")
    prompt, first, second = _divide(_continue(given, first), _continue(given, second))
    system = reader.read(layout.system)
    instruction = (system if isinstance(system, str) else "\n\n".join(each["content"] for each in system)).strip()
    if instruction and {"role": "system", "content": instruction} not in map(_gist, prompt):
        prompt.insert(0, ChatMessage(role="system", content=instruction))
    return DividedRow(prompt, first, second, record.get(layout.tools) or reader.tools, frozenset(reader.unread_fields))


class _CellReader:
    """Converts the cells of one row, and notes what else they hold."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self.tools: Any = None
        self.unread_fields: set[str] = set()

    def read(self, column: str) -> Messages | str:
        """Return the messages in a column, or its text if that is no dialogue."""
        try:
            return self._convert(self._record.get(column), column)
        except (ValueError, TypeError, RecursionError) as error:
            raise ValueError(f"column {column!r}: {error}") from error

    def _convert(self, cell: Any, column: str) -> Messages | str:
        if isinstance(cell, str) and cell.lstrip().startswith(('{"messages"', "{'messages'")):
            with suppress(ValueError):  # an ordinary text
                cell = conversations.parse_written(cell)
        if isinstance(cell, dict) and "messages" in cell:  # OpenAI's input
            self.tools = cell.get("tools")
            self.unread_fields.update(name for name in cell.keys() - {"messages", "tools"} if cell[name])
            cell = cell["messages"]
        if isinstance(cell, dict) and "full_text" in cell:  # WebGPT's question
            cell = cell["full_text"]
        if isinstance(cell, list) and len(cell) == 1 and isinstance(cell[0], str):
            cell = cell[0]
        turns = conversations.find_messages(cell)
        is_written_history = isinstance(cell, str) and matches(_HISTORY, column) and cell.lstrip()[:2] in ("[]", "[[")
        if turns or is_written_history or isinstance(cell, list | dict):
            self.unread_fields.update(name for turn in turns for name in conversations.unread_fields(turn))
            return conversations.to_messages(cell, is_prompt=True)
        if isinstance(cell, bytes | values.Recording):
            raise TypeError("got a file instead of a text or messages")
        text = values.to_text(cell)
        text.encode()  # which rejects unpaired surrogates
        return _parse_transcript(text) or (text.rstrip().removesuffix(_END_OF_TURN) if _END_OF_TURN in text else text)


def _join(cells: Sequence[Messages | str]) -> Messages:
    """Return the messages among the cells of a prompt, followed by its texts as one message of the user."""
    messages = [message for cell in cells if not isinstance(cell, str) for message in cell]
    asked = [each["content"].strip() for each in _questions(messages)]
    texts = list(dict.fromkeys(cell for cell in cells if isinstance(cell, str) and cell.strip() not in ("", *asked)))
    # A formatted prompt often stands beside the question that it contains.
    texts = [each for each in texts if len(each) < _MIN_QUOTE or sum(each in other for other in texts) == 1]
    return [*messages, ChatMessage(role="user", content="\n\n".join(texts))] if texts else messages


def _parse_transcript(text: str) -> Messages:
    """Return the messages of a dialogue that is written as one text, or none if the text is something else."""
    pattern = next((each for each in _TRANSCRIPTS if each.match(text.lstrip())), None)
    if pattern is None:
        return []
    _, *parts = pattern.split(text)
    messages: Messages = []
    for speaker, said in zip(parts[::2], parts[1::2], strict=True):
        role = {"Human": "user"}.get(speaker, speaker.lower())
        content = said.strip().removesuffix(_END_OF_TURN).rstrip()
        if messages and messages[-1]["role"] == role:  # many chat templates require the speakers to take turns
            content = f"{messages.pop()['content']}\n\n{content}".strip()
        messages.append(ChatMessage(role=role, content=content))
    is_invitation = messages[-1] == {"role": "assistant", "content": ""}
    return messages[:-1] if is_invitation else messages


def _without_common_text(prompt: Messages, first: str, second: str) -> tuple[Messages, str, str]:
    """Take the prompt off two texts that begin with it. Without a `prompt`, that is all the words which they share."""
    if prompt:
        asked = prompt[-1]["content"]
        is_repeated = len(asked) >= _MIN_QUOTE and first.startswith(asked) and second.startswith(asked)
        start = len(asked) if is_repeated else 0
        return prompt, _rest(first, start), _rest(second, start)
    if first == second:
        raise UnusablePairError("with two equal answers")
    shared = os.path.commonprefix([first, second])  # noqa: RUF071  they are no paths
    start = max(shared.rfind("\n"), 0) or max(shared.rfind(" "), 0) or (0 if shared.isascii() else len(shared))
    return [ChatMessage(role="user", content=first[:start])], _rest(first, start), _rest(second, start)


def _rest(text: str, start: int) -> str:
    """Return a text from `start` on, without the line breaks or the one space that part it from its prompt."""
    rest = text[start:].lstrip("\r\n")
    return rest if rest.startswith("  ") else rest.removeprefix(" ")  # code keeps its indentation


def _as_answer(cell: Messages | str) -> Messages:
    return [ChatMessage(role="assistant", content=cell)] if isinstance(cell, str) else cell


def _has_question(answer: Messages) -> bool:
    return bool(answer) and answer[0]["role"] != "assistant"


def _questions(prompt: Messages) -> Messages:
    """Return the last message of a prompt if that is the user's, and so still open."""
    return [each for each in prompt[-1:] if each["role"] == "user"]


def _continue(prompt: Messages, answer: Messages) -> Messages:
    """Return the whole dialogue of a prompt and an answer. The answer may repeat the prompt, or the end of it."""
    if not (_has_question(answer) and prompt):
        return [*prompt, *answer]
    said = list(map(_gist, answer))
    earlier = prompt[: len(prompt) - len(_questions(prompt))]
    return [*takewhile(lambda message: _gist(message) not in said, earlier), *answer]


def _divide(first: Messages, second: Messages) -> tuple[Messages, Messages, Messages]:
    """Return the messages with which two dialogues begin, and the rest of each."""
    shared = len(list(takewhile(lambda both: _gist(both[0]) == _gist(both[1]), zip(first, second, strict=False))))
    prompt, answers = first[:shared], (first[shared:], second[shared:])
    if not any(answers) and prompt and _says_something(prompt[-1:], "assistant"):
        raise UnusablePairError("with two equal answers")
    if any(each and each[0]["role"] != "assistant" for each in answers):
        raise UnusablePairError("that are ambiguous, because the two answers have different prompts")
    if any(message["role"] in ("user", "system") for each in answers for message in each):
        raise UnusablePairError("that are ambiguous, because the dialogues differ before their last answers")
    if not all(_says_something(each, "assistant") for each in answers):
        raise UnusablePairError("with an empty answer")
    if not any(message["content"].strip() for message in prompt):
        raise UnusablePairError("without a prompt (see --prompt)")
    return prompt, *answers


def _says_something(messages: Messages, role: str) -> bool:
    return any(each["role"] == role and (each["content"].strip() or "tool_calls" in each) for each in messages)


def _gist(message: ChatMessage) -> dict[str, Any]:
    return {**message, "content": message["content"].strip()}
