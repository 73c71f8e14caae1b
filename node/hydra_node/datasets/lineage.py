"""Who gave a dataset's rows, and on what terms.

Whatever derives one dataset from another passes this on. That is how a card can name the consent that was given, and
how a withdrawn submission is still found in a copy, in a combined dataset or in a later campaign's reference.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import accumulate, compress, groupby, repeat
from typing import Annotated, Self

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

NO_LICENSE = "none"
GROUP_ONLY = "Only for this group"
"""What stands in place of a license for data that people have given to one group, and that nobody else may use."""


def describe_license(name: str) -> str:
    """Return the name of a license, or of several, with plain words for any data that is only for one group."""
    meaning = "is only for the group that has collected it, and not to be published"
    if name == GROUP_ONLY:
        return f"none (the data {meaning})"
    return f"{name} (a part of the data {meaning})" if GROUP_ONLY in name.split(" AND ") else name


class DataTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A license and, for a campaign's data, the consent statement that its contributors accepted with it."""

    license: str
    consent: str = ""


class RowOrigin(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The submission from which a row came or, with `item`, the very item.

    Attributes:
        network: The name of the deployment, since every deployment has the same submission IDs.
        submission: The submission's ID on chain.
        flagged: How many of the submission's rows had a moderation flag that the sponsor had not reviewed.
        item: The index of the item in the submission. A lineage stores it in `RowSpan.items`.
    """

    network: str
    submission: Annotated[int, Meta(ge=0)]
    flagged: Annotated[int, Meta(ge=0)] = 0
    item: int | UnsetType = UNSET

    @property
    def whole(self) -> RowOrigin:
        """The origin that stands for all items of this submission."""
        return self if self.item is UNSET else replace(self, item=UNSET)

    @property
    def campaign(self) -> int:
        """The ID of the campaign to which the row was submitted, which is the upper part of the submission's ID."""
        return self.submission >> 32


class RowSpan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A number of consecutive `rows` of a dataset that came from one submission, or from none if `origin` is None.

    `items` has each row's index in that submission. It is unset for an archived recording, which is only withdrawn
    whole, and in the datasets of releases before 0.8. A span of no rows lists the items behind a job's samples.
    """

    rows: Annotated[int, Meta(ge=0, lt=2**40)]
    origin: RowOrigin | None
    items: tuple[Annotated[int, Meta(ge=0)], ...] | UnsetType = UNSET

    def __post_init__(self) -> None:
        if self.items is not UNSET and self.rows not in (0, len(self.items)):
            raise ValueError("a span must name one item for each of its rows")
        if self.origin and self.origin.item is not UNSET:
            raise ValueError("the origin of a span must be a whole submission")

    def row_origins(self) -> Iterator[RowOrigin | None]:
        """Yield the origin of each row, with its item if that is known."""
        if self.origin and self.rows and self.items:
            return (replace(self.origin, item=each) for each in self.items)
        return repeat(self.origin, self.rows)

    def rows_outside(self, origins: Container[RowOrigin]) -> Iterator[bool]:
        """Yield for each row whether `origins` has neither its submission nor its item.

        Without `items`, a row's place stands for its item, so name single items only if the span has all of them.
        """
        origin = self.origin
        if origin is None or origin in origins:
            return repeat(origin is None, self.rows)
        return (replace(origin, item=each) not in origins for each in self._indices[: self.rows])

    def without(self, origins: Container[RowOrigin]) -> RowSpan:
        """Return the span that is left once the rows from some submissions or items are removed."""
        if all(self.rows_outside(origins)):
            return self
        kept = tuple(compress(self._indices, self.rows_outside(origins)))
        return RowSpan(len(kept), self.origin, kept)

    @property
    def _indices(self) -> Sequence[int]:
        return self.items or range(self.rows)


class Lineage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where a dataset's rows came from, and under which licenses and consent statements they were given.

    Attributes:
        terms: The licenses and consent statements, all of which apply to the dataset.
        spans: The submission of each run of rows, in order. Rows beyond the last run have no contributor.
    """

    terms: tuple[DataTerms, ...] = ()
    spans: tuple[RowSpan, ...] = ()

    @classmethod
    def of(cls, terms: Iterable[DataTerms], origins: Iterable[RowOrigin | None]) -> Self:
        """Build a dataset's lineage from its licenses and consent `terms` and from the submission of each row, in
        order.
        """
        spans = []
        for (origin, has_items), run in groupby(origins, _span_key):
            found = [each.item if each else UNSET for each in run]
            items = tuple(each for each in found if each is not UNSET)
            spans.append(RowSpan(len(found), origin, items if has_items else UNSET))
        return cls(tuple(dict.fromkeys(terms)), tuple(spans))

    @property
    def license_name(self) -> str:
        """The licenses as one expression, such as "CC0-1.0 AND MIT"."""
        names = list(dict.fromkeys(each.license for each in self.terms))
        if len(names) == 1:
            return names[0]
        return " AND ".join(f"({each})" if " OR " in each else each for each in names)

    @property
    def origins(self) -> set[RowOrigin]:
        """The submissions from which any of the dataset's rows came."""
        return {span.origin for span in self.spans if span.origin}

    def row_origins(self) -> Iterator[RowOrigin | None]:
        """Yield the origin of each row, or None if no contributor gave it. After the last, yield None forever."""
        for span in self.spans:
            yield from span.row_origins()
        yield from repeat(None)

    def origin_of(self, row: int) -> RowOrigin | None:
        """Return the submission from which the row with this index came, or None if no contributor gave it."""
        ends = accumulate(span.rows for span in self.spans)
        return next((span.origin for span, end in zip(self.spans, ends, strict=True) if row < end), None)

    def count(self, origins: Container[RowOrigin]) -> int:
        """Return how many of the dataset's rows came from one of these submissions or items."""
        return sum(span.rows - sum(span.rows_outside(origins)) for span in self.spans if span.origin)

    def rows_outside(self, origins: Container[RowOrigin]) -> Iterator[bool]:
        """Yield for each row of the dataset True, unless the row came from one of these submissions or items.

        This is a mask for leaving those out. A lineage need not list the dataset's last rows, so the iterator never
        ends: it goes on yielding True.
        """
        for span in self.spans:
            yield from span.rows_outside(origins)
        yield from repeat(True)

    def for_samples(self) -> Lineage | None:
        """Return the lineage of a job's samples, or None if no contributor gave any of them.

        Its spans name submissions and items but have no rows, because samples are shuffled, and a row may give several.
        """
        spans = dict.fromkeys(replace(span, rows=0) for span in self.spans if span.origin and span.rows)
        return Lineage(self.terms, tuple(spans)) if spans else None

    def without(self, origins: Container[RowOrigin]) -> Lineage:
        """Return the lineage that the dataset has once the rows from these submissions or items are removed."""
        spans = (span.without(origins) for span in self.spans)
        return Lineage(self.terms, tuple(span for span in spans if span.rows))


def _span_key(origin: RowOrigin | None) -> tuple[RowOrigin | None, bool]:
    return (origin.whole, origin.item is not UNSET) if origin else (None, False)
