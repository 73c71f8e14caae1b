"""Find the fixed texts that a chat template puts around messages, by formatting a few chats of known words.

A template is a program, so nothing else tells what it does. With those texts, a user's words can be found in a sample,
and the template can be written again in another language, such as Ollama's.
"""

import os
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

_WORDS = tuple(f"hydra0probe{number}x" for number in range(6))
_ANY_WORD = re.compile("|".join(_WORDS))
_REASONING = "<think>\nhydra0thought\n</think>\n\n"


class ChatLayout(NamedTuple):
    """The fixed texts of a chat in which a user and the assistant take turns, and the user has the last word.

    Attributes:
        opening: What precedes the first message, with any default system message.
        to_assistant: What lies between a user's message and the answer.
        to_user: What lies between an answer and the user's next message.
        closing: What follows the last message, and prompts the answer.
        around_system: What precedes a system message, and what lies between it and the user's first message. These
            replace `opening`. None if the template refuses a system message, or puts it elsewhere.
        forgets_reasoning: Whether the template removes the `<think>` block of an earlier answer.
    """

    opening: str
    to_assistant: str
    to_user: str
    closing: str
    around_system: tuple[str, str] | None
    forgets_reasoning: bool

    def last_words(self, text: str) -> str:
        """Return the user's last message in a formatted chat that ends where an answer begins."""
        after = _common_start([self.closing, self.to_assistant]).rstrip()
        after_system = [each for each in (self.around_system or ())[1:] if each.strip()]
        leads = [self.opening, self.to_user, *after_system]
        before = _common_start([each[::-1] for each in leads])[::-1]
        asked = (text.rpartition(after)[0] if after else "") or text
        return asked.rpartition(before)[2] if before.strip() else asked.removeprefix(self.opening)


def words_of_user(tokenizer: Any, prompt: Sequence[int]) -> str:
    """Return the user's last message among the tokens of a `prompt`, or all of its words if the layout is unknown."""
    layout = find_layout(tokenizer)
    text = str(tokenizer.decode(prompt, skip_special_tokens=not layout, clean_up_tokenization_spaces=False))
    return layout.last_words(text) if layout else text


def _common_start(texts: list[str]) -> str:
    return os.path.commonprefix(texts)  # noqa: RUF071  these are no paths


def find_layout(tokenizer: Any) -> ChatLayout | None:
    """Return the layout of a tokenizer's chat template, or None if it has none, or does more than add fixed texts."""
    turns = ["user", "assistant"] * 2 + ["user"]
    match _between(tokenizer, turns[:3]):
        case [opening, to_assistant, to_user, closing]:
            exchange = [to_assistant, to_user]
        case _:
            return None
    if [_between(tokenizer, turns[:1]), _between(tokenizer, turns)] != [
        [opening, closing],
        [opening, *exchange, *exchange, closing],
    ]:
        return None
    around_system = None
    match _between(tokenizer, ["system", *turns[:3]]):
        case [before, after, *rest] if rest == [*exchange, closing]:
            around_system = before, after
    forgets_reasoning = _between(tokenizer, turns[:3], _REASONING) == [opening, *exchange, closing]
    return ChatLayout(opening, to_assistant, to_user, closing, around_system, forgets_reasoning)


def _between(tokenizer: Any, roles: Sequence[str], reasoning: str = "") -> list[str] | None:
    """Return the texts around the messages of a chat, or None if the template refuses, drops or reorders any."""
    words = list(_WORDS[: len(roles)])
    messages = [
        {"role": role, "content": reasoning + word if role == "assistant" else word}
        for role, word in zip(roles, words, strict=True)
    ]
    try:
        text = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    except Exception:  # noqa: BLE001  a template refuses a chat by raising anything
        return None
    return _ANY_WORD.split(text) if _ANY_WORD.findall(text) == words else None
