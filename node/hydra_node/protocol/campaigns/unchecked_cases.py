"""The items that a campaign's scorer cannot judge, such as those of rare classes or in further languages.

The scorer learns from the sponsor's reference set. Three photos say little about a class, and English examples say
nothing about Swahili. Such items are accepted as *unchecked*. Which items those are follows from the reference set and
the policy alone, so the sponsor is told before it pays, and no contributor can exempt an item by making it strange.

Two further cases exempt an item from no check, but mark it as unchecked if it passes: a column that no check reads,
such as a numeric label, and a system prompt that the reference set lacks.

For speech, only transcripts that recur in the reference set are checked, by treating each as a class. A recognizer
could check any sentence, but only in the languages and accents that it knows, so it would refuse the very speech that a
sponsor lacks.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns import languages
from hydra_node.protocol.campaigns.coverage import distinct_items
from hydra_node.protocol.campaigns.policy import MIN_REFERENCE
from hydra_node.protocol.campaigns.row_view import RowView

UNCHECKED_PERCENT = 50
"""The percentage of a campaign's budget that the unchecked items of uninvited contributors can earn at most."""
MIN_RECORDINGS_PER_CLASS = 3
"""How many recordings of one transcript a reference set needs before new recordings of it can be checked."""
OTHER_TRANSCRIPT = 0
"""The class number of every recording whose transcript is not frequent among the sponsor's examples.

Validators check a transcript only by comparing its recording with examples of the same words, so they accept the
transcripts of this class unchecked. See `transcript_classes`.
"""
_MAX_CLASSES = 512  # the label check reads 2,048 reference items, and needs a few of each class
_ALWAYS_RARE, _NEVER_RARE = 5, 20  # examples
_OUTNUMBERED = 3  # between those, a class is rare if the usual one has this many times its examples
_SAMPLE = 1024  # texts


@dataclass(frozen=True, slots=True)
class UncheckedCases:
    """The classes, languages and system prompts that decide which items of a campaign are accepted without a check.

    Attributes:
        rare_classes: The indices of the classes with too few examples in the reference set, in ascending order. For
            speech, see `transcript_classes`.
        languages: ISO 639 codes: first the reference set's main language, and then the accepted languages whose texts
            are unchecked. It is empty unless the items are texts.
        system_prompts: The system prompts in the reference set. An item with any other one is unchecked.
    """

    rare_classes: tuple[int, ...]
    languages: tuple[str, ...]
    system_prompts: frozenset[str] = frozenset()

    @classmethod
    def of(cls, view: RowView, reference: Sequence[Item], declared: Sequence[str] = ()) -> Self:
        """Find the rare classes, languages and system prompts of a campaign.

        Args:
            view: The campaign's columns.
            reference: The sponsor's reference set, whose items must be well-formed.
            declared: The ISO 639 codes of further languages that the sponsor accepts.
        """
        if view.modality == "audio":
            return cls((OTHER_TRANSCRIPT,), ())
        known = sorted_by_digest(view, reference)
        labels = view.labels(known)
        counts = np.bincount(labels, minlength=view.classes)
        # Beside a hundred examples of the other classes, a classifier overlooks ten. Beside ten, it does not.
        enough = np.clip(np.median(counts[labels]) / _OUTNUMBERED, _ALWAYS_RARE, _NEVER_RARE)
        rare = tuple(np.flatnonzero(counts < enough).tolist())
        if view.modality != "text":
            return cls(rare, ())
        own = languages.languages_of([view.text(item) for item in known[:_SAMPLE]])
        system_prompts = frozenset(text for item in reference for text in view.system_prompts(item))
        return cls(rare, tuple(dict.fromkeys([*own, *declared])), system_prompts)

    def has_unchecked_part(self, view: RowView, item: Item) -> bool:
        """Return whether a job would train on a part of an item that no check reads, such as a new system prompt."""
        return bool(view.unchecked_columns) or not view.system_prompts(item) <= self.system_prompts


def is_reference_too_small(view: RowView, reference: Sequence[Item]) -> bool:
    """Return whether a reference set has too few distinct items for the scorer to learn from it.

    Only a campaign whose contributors answer the sponsor's prompts may have so small a reference set.
    """
    return len(distinct_items(view, reference)) < MIN_REFERENCE


def sorted_by_digest(view: RowView, reference: Sequence[Item]) -> list[Item]:
    """Return the distinct items of a reference set, sorted by the hash of their content.

    The order is pseudorandom but the same on every validator, so any prefix is a fair sample of the set.
    """
    return sorted(distinct_items(view, reference), key=view.content_digest)


def transcript_of(view: RowView, item: Item) -> str:
    """Return the transcript of a recording, in lowercase and with single spaces, for comparison with others."""
    return " ".join(view.text(item).casefold().split())


def transcript_classes(view: RowView, reference: Sequence[Item]) -> dict[str, int]:
    """Assign a class number, from 1, to each transcript that a reference set of speech has several recordings of.

    The scorer then checks such transcripts like labels. The result is empty unless at least two transcripts qualify.
    """
    takes = Counter(sorted(transcript_of(view, item) for item in distinct_items(view, reference)))
    recurring = [text for text, count in takes.most_common(_MAX_CLASSES) if count >= MIN_RECORDINGS_PER_CLASS]
    if len(recurring) < 2:
        return {}
    return {text: label for label, text in enumerate(recurring, OTHER_TRANSCRIPT + 1)}
