"""Answers to a sponsor's prompts. Each account is paid for one answer to each posted prompt."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import Enum, auto

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_validator.scoring import rule


class Authorship(Enum):
    """Who provides the content of a row, which is what the encoders read. Nobody is judged by the sponsor's part."""

    CONTRIBUTOR = auto()
    """There are no prompts, or they only describe the content, like the sentence of a recording."""
    SHARED = auto()
    """The contributor completes the sponsor's content, as with an answer to a question."""
    SPONSOR = auto()
    """The contributor only labels or transcribes it."""

    @classmethod
    def of(cls, prompts: Prompts | None) -> "Authorship":
        """Return who provides the content in a campaign with these prompts."""
        if prompts is None:
            return cls.CONTRIBUTOR
        is_supplied = [column in prompts.columns for column in prompts.view.content_columns]
        if all(is_supplied):
            return cls.SPONSOR
        return cls.SHARED if any(is_supplied) else cls.CONTRIBUTOR


class AnsweredPrompts:
    """The prompts to which each account has given an accepted answer so far."""

    def __init__(self, prompts: Prompts) -> None:
        self._prompts = prompts
        self._by_account: dict[str, set[int | None]] = defaultdict(set)

    def find_faults(self, contributor: str, items: Sequence[Item], known: Sequence[str]) -> list[str]:
        """Return why each item of a submission is not scored, or "". The `known` faults take precedence."""
        answered = self._by_account[contributor].copy()
        faults = list(known)
        for place, prompt in enumerate(map(self._prompts.find, items)):
            if faults[place]:
                continue
            if prompt is None:
                faults[place] = rule.UNKNOWN_PROMPT
            elif prompt in answered:
                faults[place] = rule.ALREADY_ANSWERED
            answered.add(prompt)
        return faults

    def add(self, contributor: str, accepted: Iterable[Item]) -> None:
        """Remember a submission's accepted answers."""
        self._by_account[contributor].update(map(self._prompts.find, accepted))
