"""The items of a campaign in which people judge answers: a prompt, two answers, a choice, and perhaps a better answer.

The sponsor posts the first three as a *pair*. A campaign is of this kind exactly if its columns are `judging_columns`.
"""

import hashlib
from collections.abc import Mapping, Sequence
from enum import StrEnum, auto
from typing import Any, Literal

import msgspec

from hydra_node.datasets.columns import ChatMessage, Column, with_role

PROMPT, ANSWER_A, ANSWER_B, CHOICE, WRITTEN = "prompt", "answer_a", "answer_b", "choice", "own_answer"
POSTED = (PROMPT, ANSWER_A, ANSWER_B)
"""The columns that the sponsor supplies."""
SALT = "salt"
"""The column with a secret number, if a campaign keeps its judgments secret while it is open.

Without it, anybody could find a submission's choices by trying all of them against its hash on the chain.
"""
PAIR = "pair"
"""The column that names each pair in a file that a judge fills in."""
RESERVED_NAMES = frozenset({*POSTED, CHOICE, WRITTEN, SALT, PAIR, "votes"})
_OWN_ROLES = {PROMPT: "prompt", ANSWER_A: "input", ANSWER_B: "input", CHOICE: "label", WRITTEN: "completion"}
_MIN_WRITTEN_BYTES = 6000
_GROUP_BYTES = 192

Prompt = str | list[ChatMessage]
"""What a model was asked: a text, or a conversation that ends with the user's turn."""


class Choice(StrEnum):
    """Which of a pair's two answers a judge finds better."""

    A = auto()
    B = auto()
    TIE = auto()

    @property
    def sign(self) -> int:
        """1 for the first answer, -1 for the second, and 0 for a tie."""
        return (self is Choice.A) - (self is Choice.B)

    @property
    def opposite(self) -> Choice:
        """The choice of the other answer. That of a tie is a tie."""
        return {Choice.A: Choice.B, Choice.B: Choice.A}.get(self, self)


def judging_columns(
    prompt_kind: Literal["text", "messages"],
    prompt_bytes: int,
    answer_bytes: int,
    groups: Mapping[str, Sequence[str]],
    *,
    is_sealed: bool = False,
) -> tuple[Column, ...]:
    """Return the columns of a campaign in which people judge answers.

    Args:
        prompt_kind: Whether the prompts are texts or conversations.
        prompt_bytes: The size of the longest prompt.
        answer_bytes: The size of the longest answer.
        groups: What each judge is asked about themselves, such as a region, with the answers to suggest.
        is_sealed: Whether to add the column `SALT`.
    """
    return (
        Column(PROMPT, prompt_kind, "prompt", shape=(prompt_bytes,)),
        Column(ANSWER_A, "text", shape=(answer_bytes,)),
        Column(ANSWER_B, "text", shape=(answer_bytes,)),
        Column(CHOICE, "category", "label", names=tuple(map(str, Choice))),
        Column(WRITTEN, "text", "completion", shape=(max(2 * answer_bytes, _MIN_WRITTEN_BYTES),)),
        *(Column(name, "category", "unused", tuple(names), (_GROUP_BYTES,)) for name, names in groups.items()),
        *([Column(SALT, "number", "unused")] if is_sealed else []),
    )


def are_judgments(columns: Sequence[Column]) -> bool:
    """Return whether the items with these untrusted columns are judgments of answers."""
    own = [each for each in columns if each.role != "unused"]
    return (
        [(each.name, each.role) for each in own] == list(_OWN_ROLES.items())
        and [each.kind for each in own[1:]] == ["text", "text", "category", "text"]
        and own[0].kind in ("text", "messages")
        and own[3].names == tuple(Choice)
    )


def are_sealed(columns: Sequence[Column]) -> bool:
    """Return whether the items with these columns are judgments that stay secret while their campaign is open."""
    return are_judgments(columns) and Column(SALT, "number", "unused") in columns


def salt_from(secret: bytes) -> float:
    """Return a value for the column `SALT`, given at least six secret bytes."""
    return float(int.from_bytes(secret[:6]))


def pair_key(cells: Mapping[str, Any]) -> bytes:
    """Return a hash that identifies the pair in an item or a posted prompt, whichever answer comes first."""
    prompt = msgspec.json.encode(cells[PROMPT], order="sorted")
    return hashlib.sha256(prompt + msgspec.json.encode(sorted([cells[ANSWER_A], cells[ANSWER_B]]))).digest()


def blind_pair(prompt: Prompt, first: str, second: str) -> dict[str, Any]:
    """Return the cells of a pair, with its answers in an order that tells nothing about the one in which they came."""
    cells = {PROMPT: prompt, ANSWER_A: min(first, second), ANSWER_B: max(first, second)}
    return cells | {ANSWER_A: cells[ANSWER_B], ANSWER_B: cells[ANSWER_A]} if pair_key(cells)[-1] % 2 else cells


def groups_of(columns: Sequence[Column], cells: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the groups that the judge of an item has named, such as "region: coast"."""
    names = (each.name for each in with_role(columns, "unused") if each.kind == "category")
    return tuple(f"{name}: {cells[name]}" for name in names if cells[name] is not None)


def as_messages(prompt: Prompt | None) -> list[ChatMessage]:
    """Return a prompt as a conversation."""
    return prompt if isinstance(prompt, list) else [{"role": "user", "content": prompt or ""}]


def prompt_text(prompt: Prompt | None) -> str:
    """Return a prompt as one text, in which each turn of a longer conversation begins with its role."""
    if not isinstance(prompt, list):
        return prompt or ""
    if len(prompt) == 1:
        return prompt[0]["content"]
    return "\n\n".join(f"{each['role'].capitalize()}: {each['content']}" for each in prompt)
