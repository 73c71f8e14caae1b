"""Who gave a dataset's rows, and on what terms.

Whatever derives one dataset from another passes this on. That is how a card can name the consent that was given, and
how a withdrawn submission is still found in a copy, in a combined dataset or in a later campaign's reference.
"""

from collections.abc import Container, Iterable, Iterator
from itertools import accumulate, groupby, repeat
from typing import Annotated, Self

import msgspec
from msgspec import Meta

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
    """The submission from which a row came.

    Attributes:
        network: The name of the deployment, since every deployment has the same submission IDs.
        submission: The submission's ID on chain.
        flagged: How many of the submission's rows had a moderation flag that the sponsor had not reviewed.
    """

    network: str
    submission: Annotated[int, Meta(ge=0)]
    flagged: Annotated[int, Meta(ge=0)] = 0

    @property
    def campaign(self) -> int:
        """The ID of the campaign to which the row was submitted, which is the upper part of the submission's ID."""
        return self.submission >> 32


class RowSpan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A number of consecutive `rows` of a dataset that came from one submission, or from none if `origin` is None."""

    rows: Annotated[int, Meta(ge=0, lt=2**40)]
    origin: RowOrigin | None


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
        spans = [RowSpan(sum(1 for _ in rows), origin) for origin, rows in groupby(origins)]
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
        """Yield the submission from which each row came, or None if from no contributor. After the last, yield None
        forever.
        """
        for span in self.spans:
            yield from repeat(span.origin, span.rows)
        yield from repeat(None)

    def origin_of(self, row: int) -> RowOrigin | None:
        """Return the submission from which the row with this index came, or None if no contributor gave it."""
        ends = accumulate(span.rows for span in self.spans)
        return next((span.origin for span, end in zip(self.spans, ends, strict=True) if row < end), None)

    def count(self, origins: Container[RowOrigin]) -> int:
        """Return how many of the dataset's rows came from one of these submissions."""
        return sum(span.rows for span in self.spans if span.origin in origins)

    def rows_outside(self, origins: Container[RowOrigin]) -> Iterator[bool]:
        """Yield for each row of the dataset True, unless the row came from one of the submissions in `origins`.

        This is a mask for leaving out those submissions. A lineage need not list the dataset's last rows, so the
        iterator never ends: it goes on yielding True.
        """
        return (origin not in origins for origin in self.row_origins())

    def for_samples(self) -> Lineage | None:
        """Return the lineage of a job's samples, or None if no contributor gave any of them.

        It names each submission with a span of no rows, because samples are shuffled, and a row may give several.
        """
        origins = dict.fromkeys(span.origin for span in self.spans if span.origin and span.rows)
        return Lineage(self.terms, tuple(RowSpan(0, origin) for origin in origins)) if origins else None

    def without(self, origins: Container[RowOrigin]) -> Lineage:
        """Return the lineage that the dataset has once the rows from these submissions are removed."""
        return Lineage(self.terms, tuple(span for span in self.spans if span.origin not in origins))
