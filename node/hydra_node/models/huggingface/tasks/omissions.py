"""Find whatever in a conversation a model neither learns nor reads, so that a job can count it and name it.

A chat template is a program, and silently passes over what it does not know or want. So the conversation is formatted
once more with a unique mark at both ends of each of its texts. A mark that is missing from the result shows a loss,
whichever way the template has caused it, and however it escapes or trims the rest.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

from hydra_node.datasets.columns import ChatMessage
from hydra_node.models.huggingface.tasks.chat import Conversation, response_indices

_KNOWN_ROLES = ("system", "developer", "user", "assistant", "tool")
_THINK_TAG = re.compile(r"(</?think>)")
_MARK = re.compile(r"hydra\d+mark")


class _Marked(NamedTuple):
    """The place of the message that has a mark, and a description of the `part` that has it."""

    index_of_message: int
    part: str


def of_order(messages: Sequence[ChatMessage], context: int) -> Iterator[str]:
    """Describe the messages that are not learned because of their role or their place.

    Each description continues a phrase such as "12 rows". The first `context` messages are meant to be only read.
    """
    for role in dict.fromkeys(each["role"] for each in messages if each["role"] not in _KNOWN_ROLES):
        yield f"with the unknown role {role[:40]!r}, which is not learned (if it responds, rename it to assistant)"
    turns = response_indices(messages, context)
    if not turns:
        return
    if not context and messages[0]["role"] == "assistant":
        yield "whose first message is the assistant's, which is not learned because it answers nothing"
    for role in dict.fromkeys(each["role"] for each in messages[turns[-1] + 1 :]):
        yield f"with messages of the role {role[:40]!r} after the last response, which are left out (check their role)"


def of_template(conversation: Conversation) -> Iterator[str]:
    """Describe the parts of a conversation that its chat template leaves out of every sequence that is trained on.

    Each description continues a phrase such as "12 rows".
    """
    marker = _Marker()
    marked = replace(conversation, messages=[marker.mark(*each) for each in enumerate(conversation.messages)])
    missing = marker.marks
    # A response that the template rewrites later is learned from a sequence that ends with it.
    *earlier, last = response_indices(conversation.messages, conversation.context)
    for turn in (last, *earlier):
        if any(each.index_of_message <= turn for each in missing.values()):
            shown = set(_MARK.findall(marked.first(turn + 1).text().lower()))
            missing = {mark: each for mark, each in missing.items() if mark not in shown}
    for part in dict.fromkeys(each.part for each in missing.values()):
        yield f"with {part} that the model's chat template leaves out (another --model may keep it)"


class _Marker:
    """Puts unique marks into messages, and remembers in `marks` where each is."""

    def __init__(self) -> None:
        self.marks: dict[str, _Marked] = {}

    def mark(self, index: int, message: ChatMessage) -> ChatMessage:
        """Return a copy of a message with marks in its texts, and among the arguments of its tool calls."""
        marked: dict[str, Any] = {**message, "content": self._mark_content(index, message)}
        if reasoning := message.get("reasoning_content"):
            marked["reasoning_content"] = self._around(reasoning, _Marked(index, "reasoning"))
        if name := message.get("name"):
            marked["name"] = name + self._new(_Marked(index, f"a name on the role {message['role'][:40]!r}"))
        if calls := message.get("tool_calls"):
            marked["tool_calls"] = [{**each, "function": self._mark_call(index, each["function"])} for each in calls]
        return cast(ChatMessage, marked)

    def _mark_content(self, index: int, message: ChatMessage) -> str:
        """Mark the texts between tags of reasoning one by one, since templates take a message apart at those tags."""
        pieces = _THINK_TAG.split(message["content"])
        said = "text beside a tool call" if "tool_calls" in message else f"text of the role {message['role'][:40]!r}"
        for place in range(0, len(pieces), 2):
            is_reasoning = pieces[place + 1 : place + 2] == ["</think>"]
            pieces[place] = self._around(pieces[place], _Marked(index, "reasoning" if is_reasoning else said))
        return "".join(pieces)

    def _mark_call(self, index: int, function: dict[str, Any]) -> dict[str, Any]:
        mark = self._new(_Marked(index, "a tool call, or arguments of one,"))
        if not function["arguments"]:
            return function | {"name": f"{function['name']}{mark}"}
        return function | {"arguments": function["arguments"] | {mark: mark}}

    def _around(self, text: str, where: _Marked) -> str:
        words = text.strip()
        return text.replace(words, self._new(where) + words + self._new(where), 1) if words else text

    def _new(self, where: _Marked) -> str:
        mark = f"hydra{len(self.marks)}mark"
        self.marks[mark] = where
        return mark
