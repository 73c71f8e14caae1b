"""Turn dataset rows into chat messages, and tokenize them so that only the assistant's responses are learned."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, NamedTuple, cast

from hydra_node.datasets.columns import ChatMessage, Column, Role, Row, with_role
from hydra_node.datasets.languages import instruction
from hydra_node.models.options import InvalidRequestError

PLAIN_CHAT_TEMPLATE = (
    "{{ bos_token or '' }}{{ 'Tools:\n' ~ tools | tojson ~ '\n' if tools }}"
    "{% for message in messages %}{{ message.role | capitalize }}:\n"
    "{{ '<think>' ~ message.reasoning_content ~ '</think>' if message.reasoning_content }}{{ message.content }}"
    "{% for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "{{ eos_token if message.role == 'assistant' else '\n' }}{% endfor %}"
    "{{ 'Assistant:\n' if add_generation_prompt }}"
)
"""The chat template for a base model that has none of its own, but is trained on conversations."""
PROBE = "\N{SECTION SIGN}hydra0probe"
"""A dummy response that is formatted with a chat template, to find the token at which real responses begin."""


class MaskedTokens(NamedTuple):
    """The token IDs of a text, and for each whether it is a target, meaning that it counts toward the loss."""

    ids: list[int]
    is_target: list[bool]


@dataclass(frozen=True)
class Conversation:
    """A conversation to be tokenized with a model's chat template, with the assistant's responses as training targets.

    Attributes:
        tokenizer: A transformers tokenizer that has a chat template.
        messages: The messages, which end with a response of the assistant.
        context: The number of first messages that are only a prompt. Responses among them, such as a wrong answer to
            correct, do not count toward the loss.
        tools: The JSON schemas of the tools that the assistant may call, if any.
    """

    tokenizer: Any
    messages: Sequence[ChatMessage]
    context: int = 0
    tools: list[Any] | None = None

    def text(self, **options: bool) -> str:
        """Return the conversation as the chat template formats it. `options` are passed to `apply_chat_template`."""
        return str(self._apply(tokenize=False, **options))

    def ids(self, **options: bool) -> list[int]:
        """Return the token IDs of the formatted conversation. `options` are passed to `apply_chat_template`."""
        return list(self._apply(return_dict=False, **options))

    def first(self, count: int) -> Conversation:
        """Return the conversation of the first `count` messages."""
        return replace(self, messages=self.messages[:count])

    def encode(self) -> Iterator[MaskedTokens]:
        """Yield the conversation's token IDs, with a mask of the assistant's tokens, which count toward the loss.

        Usually this yields one sequence, the whole conversation. Some chat templates change a response once later
        messages follow it, for example by removing its reasoning. Such a response is learned from an additional
        sequence that ends with it, and is masked out in the whole conversation. So every response is learned exactly
        once.
        """
        whole = self.ids()
        is_target = [False] * len(whole)
        for turn in response_indices(self.messages, self.context):
            ids = self.first(turn + 1).ids()
            start = self._response_start(turn, ids)
            response = [True] * (len(ids) - start)
            if whole[: len(ids)] == ids:
                is_target[start : len(ids)] = response
            else:
                # Some templates rewrite earlier turns, such as by removing their reasoning. The model must learn
                # each turn in the form in which it has to write it.
                yield MaskedTokens(ids, [False] * start + response)
        yield MaskedTokens(whole, is_target)

    def check_tools(self) -> None:
        """Raise InvalidRequestError if the chat template leaves out a call of a tool, its result, or the list of tools.

        Templates ignore what they do not know. The model would learn to answer with nothing, or to invent results.
        """
        for index, message in enumerate(self.messages):
            if "tool_calls" in message:
                *earlier, last = message["tool_calls"]  # some templates write only the first
                renamed = last | {"function": last["function"] | {"name": PROBE}}
                if not self._depends_on(index, tool_calls=[*earlier, renamed]):
                    raise _omission_error("a tool call")
            if message["role"] == "tool" and not self._depends_on(index, content=PROBE):
                raise _omission_error("a tool's result")
        if self.tools and self.text() == replace(self, tools=None).text():
            raise _omission_error("the list of tools", ", or --drop that column")

    def _depends_on(self, index: int, **changes: Any) -> bool:
        """Return whether changing a message changes the first sequence of `encode` that should contain it."""
        end = 1 + response_indices(self.messages, max(index, self.context))[0]
        changed = list(self.messages[:end])
        changed[index] = cast(ChatMessage, changed[index] | changes)
        return replace(self, messages=changed).text() != self.first(end).text()

    def _response_start(self, turn: int, ids: list[int]) -> int:
        """Return where a response begins among the `ids` of the conversation that it ends."""
        prompt = self.first(turn).ids(add_generation_prompt=True)
        shared = common_length(prompt, ids)
        if shared >= len(prompt) - 1:  # the prompt's last token may have merged with the response's first
            return shared
        # The template rewrites the prompt once it is answered, so find its end in what precedes any answer.
        other = replace(self, messages=[*self.messages[:turn], ChatMessage(role="assistant", content=PROBE)])
        latest = common_length(other.ids(), ids)
        starts = (start for start in range(latest, shared, -1) if ids[start - 2 : start] == prompt[-2:])
        return next(starts, latest)

    def _apply(self, **options: bool) -> Any:
        return self.tokenizer.apply_chat_template(self.messages, tools=self.tools, **options)


def _omission_error(part: str, alternative: str = "") -> InvalidRequestError:
    return InvalidRequestError(
        f"the model's chat template leaves out {part}",
        remedy=f"choose a --model whose template supports tools, or one without a template{alternative}",
    )


def response_indices(messages: Sequence[ChatMessage], start: int = 0) -> list[int]:
    """Return the positions, from `start` on, of the assistant's messages that follow another message."""
    return [index for index in range(max(1, start), len(messages)) if messages[index]["role"] == "assistant"]


def common_length(left: list[int], right: list[int]) -> int:
    """Return the number of tokens with which two sequences both begin."""
    differences = (index for index, (one, other) in enumerate(zip(left, right, strict=False)) if one != other)
    return next(differences, min(len(left), len(right)))


class Dialogue(NamedTuple):
    """A dataset row as chat messages, divided into what a language model reads and what it learns to write.

    Attributes:
        prompt: The messages that the model only reads, even those of the assistant.
        completion: The messages that follow, of which the model learns the assistant's. Empty without a response.
        tools: The JSON schemas of the tools that the assistant may call, if any.
    """

    prompt: list[ChatMessage]
    completion: list[ChatMessage]
    tools: list[Any] | None

    def as_texts(self) -> tuple[str, str]:
        """Return the prompt and the completion without their roles, for a model that has no chat template."""
        prompt = _join([message["content"] for message in self.prompt])
        completion = _join([message["content"] for message in self.completion])
        return prompt, completion


def to_dialogue(columns: Sequence[Column], row: Row) -> Dialogue:
    """Convert a row of any supported layout, such as Alpaca's or ShareGPT's, to chat messages.

    The order is the system prompt, any earlier turns, the row's prompt texts as one user message, and the response. A
    prompt that the completion repeats is there only once. A translator's message begins with its instruction.
    """

    def cells(role: Role, kind: str) -> list[Any]:
        return [row[column.name] for column in with_role(columns, role) if column.kind == kind]

    def turns(role: Role) -> list[ChatMessage]:
        return [message for cell in cells(role, "messages") for message in cell or ()]

    prompt = turns("prompt")
    if questions := cells("prompt", "text"):
        prompt.append(ChatMessage(role="user", content=instruction(columns) + _join(questions)))

    completion = turns("completion") or turns("input")
    if response := _join(cells("completion", "text")):
        completion = [ChatMessage(role="assistant", content=response)]

    prompt, completion = _without_repetition(prompt, completion)

    system = ChatMessage(role="system", content=_join(cells("system", "text")))
    if system["content"] and system not in (prompt or completion)[:1]:
        prompt.insert(0, system)

    tools = next(filter(None, cells("tools", "text")), None)
    return Dialogue(prompt, completion, json.loads(tools) if tools else None)


def _without_repetition(
    prompt: list[ChatMessage], completion: list[ChatMessage]
) -> tuple[list[ChatMessage], list[ChatMessage]]:
    """Divide a completion that is the whole chat, as in many preference pairs, at the end of the prompt within it."""
    instructions = list(takewhile(lambda message: message["role"] == "system", prompt))
    asked = list(map(_gist, prompt[len(instructions) :]))
    said = list(map(_gist, completion))
    # After a response, the user may well say the same again.
    starts = range(1 if completion and completion[0]["role"] == "assistant" else len(said))
    end = next((start + len(asked) for start in starts if said[start : start + len(asked)] == asked), 0)
    if not end:
        return prompt, completion
    return [each for each in instructions if _gist(each) not in said[:end]] + completion[:end], completion[end:]


def _gist(message: ChatMessage) -> tuple[str, str]:
    return message["role"], message["content"].strip()


def _join(texts: Sequence[str | None]) -> str:
    return "\n\n".join(filter(None, texts))
