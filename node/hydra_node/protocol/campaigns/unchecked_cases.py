"""What a campaign's scorer cannot judge: rare classes, and languages other than the reference's main one.

Three photos say little about a class, and English examples say nothing about Swahili. Such items are accepted as
*unchecked*. Which they are follows from the reference and the policy alone, so the sponsor is told before it pays, and
no contributor can exempt an item by making it strange.

Two further cases exempt an item from no check, but make it unchecked if it passes: a column that no signal judges, such
as a numeric label, and a system prompt that the reference lacks.

Of speech, only transcripts that recur in the reference are checked, as classes. A recognizer could check any sentence,
but only in the languages and accents that it knows, so it would refuse the very speech that a sponsor lacks.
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
"""The most that strangers' unchecked items earn together, in percent of the budget, as in the registry."""
MIN_RECORDINGS_PER_CLASS = 3
"""The recordings of a transcript that the reference needs for it to be a class."""
OTHER_TRANSCRIPT = 0
"""The class of all remaining transcripts. Its items are unchecked."""
_MAX_CLASSES = 512  # the label check reads 2,048 reference items, and needs a few of each class
_ALWAYS_RARE, _NEVER_RARE = 5, 20  # examples
_OUTNUMBERED = 3  # between those, a class is rare if the usual one has this many times its examples
_SAMPLE = 1024  # texts


@dataclass(frozen=True, slots=True)
class UncheckedCases:
    """The classes and languages of a campaign whose items are accepted unchecked.

    Attributes:
        rare_classes: The labels with too few examples, in ascending order. For speech, see `transcript_classes`.
        languages: ISO 639 codes: the reference's main language, and then the unchecked ones. Empty without texts.
        system_prompts: The system prompts of the reference.
    """

    rare_classes: tuple[int, ...]
    languages: tuple[str, ...]
    system_prompts: frozenset[str] = frozenset()

    @classmethod
    def of(cls, view: RowView, reference: Sequence[Item], declared: Sequence[str] = ()) -> Self:
        """Find them for a well-formed reference set and the `declared` languages."""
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
        """Return whether a job would train on a part of a well-formed item that no signal judges."""
        return bool(view.unchecked_columns) or not view.system_prompts(item) <= self.system_prompts


def is_reference_too_small(view: RowView, reference: Sequence[Item]) -> bool:
    """Return whether no signal can learn from a reference. Only a campaign with prompts may have such a one."""
    return len(distinct_items(view, reference)) < MIN_REFERENCE


def sorted_by_digest(view: RowView, reference: Sequence[Item]) -> list[Item]:
    """Return the distinct items sorted by hash. Any part is then a fair sample, whatever the sponsor's order."""
    return sorted(distinct_items(view, reference), key=view.content_digest)


def transcript_of(view: RowView, item: Item) -> str:
    """Return a well-formed recording's transcript, without differences in capitals and spacing."""
    return " ".join(view.text(item).casefold().split())


def transcript_classes(view: RowView, reference: Sequence[Item]) -> dict[str, int]:
    """Return the class, from 1, of each transcript that recurs. There are none unless two can be told apart."""
    takes = Counter(sorted(transcript_of(view, item) for item in distinct_items(view, reference)))
    recurring = [text for text, count in takes.most_common(_MAX_CLASSES) if count >= MIN_RECORDINGS_PER_CLASS]
    if len(recurring) < 2:
        return {}
    return {text: label for label, text in enumerate(recurring, OTHER_TRANSCRIPT + 1)}
