"""Rules for campaigns with *prompts*, which are parts of rows that the sponsor posts, such as sentences to read.

Each account is paid for one answer to each posted prompt.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import Enum, auto

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_validator.scoring import rule


class Authorship(Enum):
    """Who provides the content of a campaign's rows, that is, the text, image or recording that the scorer examines.

    A contributor is not blamed for copies or off-topic content in the part that the sponsor has posted as a prompt.
    """

    CONTRIBUTOR = auto()
    """The contributor provides all content. Any prompts only describe it, like the sentence of a recording."""
    SHARED = auto()
    """The contributor completes the sponsor's content, as with an answer to a question."""
    SPONSOR = auto()
    """The sponsor provides all content, and the contributor only labels or transcribes it."""

    @classmethod
    def of(cls, prompts: Prompts | None) -> Authorship:
        """Return who provides the rows' content in a campaign whose sponsor has posted these prompts, or none."""
        if prompts is None:
            return cls.CONTRIBUTOR
        is_supplied = [column in prompts.columns for column in prompts.view.content_columns]
        if all(is_supplied):
            return cls.SPONSOR
        return cls.SHARED if any(is_supplied) else cls.CONTRIBUTOR


class AnsweredPrompts:
    """Tracks which of the sponsor's prompts each contributor has answered, so that nobody is paid twice for one."""

    def __init__(self, prompts: Prompts) -> None:
        self._prompts = prompts
        self._by_account: dict[str, set[Item]] = defaultdict(set)

    def find_faults(
        self, contributor: str, items: Sequence[Item], known: Sequence[str], *, is_invited: bool
    ) -> list[str]:
        """Return for each item of a submission why it is rejected as an answer, or "" if it is not.

        An item is rejected if it answers no posted prompt, or one that the contributor has already answered. Where the
        prompts may change, an invited contributor may answer others too. The `known` reasons, one for each item, take
        precedence, and must name every malformed item.
        """
        answered = self._by_account[contributor].copy()
        takes_any = is_invited and self._prompts.may_change
        faults = list(known)
        for place, item in enumerate(items):
            if faults[place]:
                continue
            prompt = self._prompts.prompt_in(item)
            if not takes_any and self._prompts.find(item) is None:
                faults[place] = rule.UNKNOWN_PROMPT
            elif prompt in answered:
                faults[place] = rule.ALREADY_ANSWERED
            answered.add(prompt)
        return faults

    def add(self, contributor: str, accepted: Iterable[Item]) -> None:
        """Record the prompts that a contributor's `accepted` items answer, so that further answers are rejected."""
        self._by_account[contributor].update(map(self._prompts.prompt_in, accepted))
