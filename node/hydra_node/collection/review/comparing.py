"""Compare the labels and answers that a campaign has bought. This turns items into the arrays of `contradictions`."""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image
from scipy.stats import rankdata
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.preprocessing import OneHotEncoder

from hydra_node.collection.review import contradictions
from hydra_node.collection.review.contradictions import NOT_COMPARED, REFERENCE, LabeledItems, Numbers
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.scoring_models.catalog import ScoringModels

_MAX_FEATURES = 1024  # of a text or an image that no pretrained model reads
_MAX_CATEGORIES = 64


class Contradicted(StrEnum):
    """What a submission disagrees with far more often than is usual."""

    REFERENCE = "the reference"
    OTHERS = "other submissions"


@dataclass(frozen=True)
class SubmissionComparison:
    """How one submission's labels or answers agree with those of others.

    Attributes:
        compared: The number of its items for which others have given similar ones, or answered the same prompt.
        notes: What speaks against each of those items that differs, by its index. A note quotes no contributed text,
            since it is stored, and the text may be withdrawn.
        contradicts: None unless the submission stands out.
    """

    compared: int
    notes: dict[int, str]
    contradicts: Contradicted | None

    def describe(self) -> str:
        """Return how many items were compared and how many of those differ, in words."""
        if not self.compared:
            return "nothing similar to compare"
        return f"{len(self.notes):,} of {self.compared:,} compared items differ"


class Bought(NamedTuple):
    """A submission's `contributor`, and its accepted `items` by index."""

    contributor: str
    items: Mapping[int, Item]


class _Entry(NamedTuple):
    submission: int
    contributor: str
    position: int
    item: Item


def compare(
    view: RowView,
    reference: Sequence[Item],
    bought: Mapping[int, Bought],
    models: ScoringModels,
    prompted: Sequence[str] = (),
) -> dict[int, SubmissionComparison]:
    """Compare each submission with the reference and with the others.

    Args:
        view: The campaign's columns.
        reference: The sponsor's own items.
        bought: The submissions by number, from 1.
        models: The campaign's pretrained models, of which the encoder tells which items are similar.
        prompted: The columns that the sponsor supplied as prompts.

    Returns:
        The result for each submission, or nothing if the items have neither classes nor written answers to prompts.
    """
    entries = [_Entry(REFERENCE, "", index, item) for index, item in enumerate(reference)]
    for number, (contributor, accepted) in bought.items():
        entries += [_Entry(number, contributor, index, item) for index, item in accepted.items()]
    found = [entry.item for entry in entries]
    results = []

    answered = [column for column in view.columns if column.name not in prompted and column.role != "unused"]
    if prompted and not any(column.kind in ("audio", "image") for column in answered):
        answers = _answers(view, entries, _numbered(_answer(view, answered, item) for item in found))
        cells = (items.split(view.columns, item) for item in found)
        prompts = _numbered(tuple(each[name] for name in prompted) for each in cells)
        classes = view.classes if answered == [view.class_column] else None
        outcome = contradictions.compare_answers(answers, prompts, classes=classes)
        first = dict(reversed(list(zip(zip(prompts, answers.values, strict=True), entries, strict=True))))
        notes = [_point_to(first.get(key)) for key in zip(prompts, outcome.expected, strict=True)]
        results.append(_summarize(entries, answers, outcome, notes))

    if has_comparable_labels(view):
        answers = _answers(view, entries, view.labels(found))
        outcome = contradictions.compare_labels(answers, _features(view, models, found))
        notes = [f"similar items are labeled {view.class_names[label]}" for label in outcome.expected]
        results.append(_summarize(entries, answers, outcome, notes))

    # Where few prompts were answered twice, similar items say more than equal ones.
    return {
        number: max((each[number] for each in results), key=lambda each: (bool(each.contradicts), each.compared))
        for number in bought
        if results and bought[number].items
    }


def has_comparable_labels(view: RowView) -> bool:
    """Return whether a campaign's items have classes that can be compared with those of similar items."""
    return view.classes > 1 and view.modality != "audio"


def _answers(view: RowView, entries: Sequence[_Entry], values: Numbers) -> LabeledItems:
    group_columns = [column.name for column in with_role(view.columns, "unused") if column.kind == "category"]
    groups = np.zeros((len(entries), len(group_columns)), np.int64)
    for place, name in enumerate(group_columns):
        groups[:, place] = _numbered(items.split(view.columns, entry.item)[name] for entry in entries)
    # The reference keeps its number even if all of its rows were withdrawn.
    contributors = _numbered(["", *(entry.contributor for entry in entries)])[1:]
    submissions = np.array([entry.submission for entry in entries])
    return LabeledItems(values, submissions, contributors, groups, is_table=view.modality == "tabular")


def _answer(view: RowView, answered: Sequence[Column], item: Item) -> Hashable:
    """Return what a contributor added to a prompt. Texts count without their case, spacing and final period."""
    cells = items.split(view.columns, item)
    for column in answered:
        if column.kind == "text" and (text := cells[column.name]):
            cells[column.name] = " ".join(text.decode().casefold().split()).rstrip(".").encode()
    return tuple(cells[column.name] for column in answered)


def _point_to(other: _Entry | None) -> str:
    if other is None:
        return ""
    if other.submission == REFERENCE:
        return "the reference has another answer"
    return f"item {other.position} of submission {other.submission} has another answer"


def _features(view: RowView, models: ScoringModels, found: Sequence[Item]) -> NDArray[np.float32]:
    """Return (n, width) features, in which similar items are close."""
    encoder: Any = models.encoder
    if view.modality == "text":
        texts = [view.text(item) for item in found]
        spelling = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 4), max_features=_MAX_FEATURES, dtype=np.float32)
        features = encoder.embed(texts) if encoder else spelling.fit_transform(texts).toarray()
    elif view.modality == "image" and encoder:
        features = encoder.embed([Image.fromarray(view.pixels(item)) for item in found])
    elif view.modality == "image":
        pixels = np.array([view.pixels(item).ravel() for item in found])
        features = pixels[:, np.random.default_rng(0).permutation(pixels.shape[1])[:_MAX_FEATURES]]
    else:
        numbers, names = view.table(found)
        # Ranks, because one absurd number would otherwise squeeze all others together. Gaps come first.
        features = 2 * rankdata(np.nan_to_num(numbers, nan=-np.inf), axis=0) / len(found)
        if names.size:
            one_hot = OneHotEncoder(sparse_output=False, max_categories=_MAX_CATEGORIES, dtype=np.float32)
            features = np.hstack([features, one_hot.fit_transform(names)])
    return np.asarray(features, np.float32)


def _summarize(
    entries: Sequence[_Entry], answers: LabeledItems, outcome: contradictions.Contradictions, notes: Sequence[str]
) -> dict[int, SubmissionComparison]:
    results = {}
    for number in np.unique(answers.submissions).tolist():
        own = answers.submissions == number
        compared = own & (outcome.expected != NOT_COMPARED)
        differing = np.flatnonzero(compared & (outcome.expected != answers.values))
        contradicts = None
        if outcome.of_reference[own].any():
            contradicts = Contradicted.REFERENCE
        elif outcome.of_others[own].any():
            contradicts = Contradicted.OTHERS
        by_index = {entries[row].position: notes[row] for row in differing.tolist()}
        results[number] = SubmissionComparison(int(compared.sum()), by_index, contradicts)
    return results


def _numbered(values: Iterable[Hashable]) -> Numbers:
    """Number distinct values from 0, in the order in which they first occur."""
    numbers: dict[Hashable, int] = {}
    return np.array([numbers.setdefault(value, len(numbers)) for value in values], np.int64)
