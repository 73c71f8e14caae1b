"""Manifests of campaign datasets.

A manifest is a dag-cbor node that lists accepted items and links to their payloads, so pinning it retains the data.
The entries of a long campaign span several blocks; see `large_nodes`.
A given CID yields the same rows in the same order on every machine.
"""

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Annotated, Any, NamedTuple, Protocol

import msgspec
from msgspec import Meta

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column, check_columns, to_node
from hydra_node.datasets.errors import InvalidDataError, MalformedManifestError
from hydra_node.datasets.lineage import DataTerms, Lineage, RowOrigin, RowSpan
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld import dag, large_nodes
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import require_unixfs
from hydra_node.ipfs.kubo.client import IpfsClient

MAX_GROUP_NAME = 300
_FORMAT = "hydra-dataset-2"


class ContentSource(Protocol):
    """A source of hash-verified content, such as an `IpfsClient`."""

    def cat(self, cid: Cid, max_bytes: int = ...) -> bytes: ...
    def block(self, cid: Cid) -> bytes: ...


class CheckResult(StrEnum):
    """What people have made of a row. Listeners or the sponsor confirm it, and only the sponsor corrects it."""

    UNCHECKED = auto()
    CONFIRMED = auto()
    CORRECTED = auto()


class Correction(NamedTuple):
    """The `value` that the sponsor has put in a `column`, in place of the `original` that the payload still holds."""

    column: str
    original: str
    value: str


class RowCheck(NamedTuple):
    """The checks of one row.

    Attributes:
        item: The row's index in its submission's payload.
        result: Whether people have confirmed or corrected the row.
        votes_for: How many listeners accepted the recording.
        votes_against: How many listeners voted to drop the recording.
        doubt: How doubtful the validator's measures make the recording, from 0 to 1. None for any other row.
        fault: The likeliest reason for that doubt, such as "clipping" or "none". Empty for any other row.
        corrections: The cells that the sponsor has replaced. Readers of the dataset get the new values.
    """

    item: int
    result: CheckResult = CheckResult.UNCHECKED
    votes_for: int = 0
    votes_against: int = 0
    doubt: float | None = None
    fault: str = ""
    corrections: tuple[Correction, ...] = ()


class ManifestEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A submission's accepted item indices, in ascending order, and their score buckets.

    `flagged` counts the items with a moderation flag that the sponsor has not reviewed. `submitted` counts all items
    of the payload, accepted or not, which bounds what a reader downloads. `checks` omits the rows of which nothing is
    known; see `row_checks`. The scores of a campaign that is still open are 0.
    """

    payload: Cid
    contributor: Annotated[str, Meta(pattern=r"\A0x[0-9a-fA-F]{40}\Z")]
    submission: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    accepted: tuple[Annotated[int, Meta(ge=0, lt=items.MAX_ITEMS)], ...]
    scores: tuple[Annotated[int, Meta(ge=0, le=255)], ...]
    flagged: Annotated[int, Meta(ge=0)] = 0
    submitted: Annotated[int, Meta(ge=0, le=items.MAX_ITEMS)] = 0
    checks: tuple[RowCheck, ...] = ()

    def __post_init__(self) -> None:
        # Checking each entry in Python as soon as msgspec has built it also lets other threads run between two entries.
        if list(self.accepted) != sorted(set(self.accepted)) or len(self.scores) != len(self.accepted):
            expected = "ascending items, each with a score"
            raise MalformedManifestError(f"invalid entry of submission {self.submission}", expected=expected)

    def row_checks(self) -> list[RowCheck]:
        """Return the checks of each accepted item, in the order of the dataset's rows."""
        known = {check.item: check for check in self.checks}
        return [known.get(index) or RowCheck(index) for index in self.accepted]


class Reference(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The sponsor's own examples: a `payload` of `count` items.

    It has a `lineage` if it was taken from a dataset, such as that of an earlier campaign.
    """

    payload: Cid
    count: Annotated[int, Meta(ge=1, le=items.MAX_ITEMS)]
    lineage: Lineage = Lineage()


class Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The accepted items of a campaign. `rule` names the scoring rule that accepted the items.

    The rule is "" if the campaign was still open, so that only a validator's checks have accepted the items.

    `groups` holds, for each group, its number and how many items the reference had, were submitted and were accepted.
    The classes have the first numbers, and `wanted` names the groups that follow.
    Every contributor accepted the `license` and the `consent` statement, on the deployment `network`.
    `selection` is a digest of the campaign and of what its review changed, which withdrawals do not change.
    In the dataset, the rows of the `reference` follow the accepted items.
    """

    columns: tuple[Column, ...]
    license: str
    consent: str = ""
    network: str = ""
    selection: str = ""
    rule: str
    entries: tuple[ManifestEntry, ...]
    reference: Reference | None = None
    groups: tuple[tuple[int, int, int, int], ...] = ()
    wanted: tuple[str, ...] = ()
    prompted: tuple[str, ...] = ()  # the columns that the sponsor supplied as prompts
    languages: tuple[Annotated[str, Meta(pattern=r"\A[a-z]{2,3}\Z")], ...] = ()  # as ISO 639 codes

    def __len__(self) -> int:
        """Return the number of accepted items."""
        return sum(len(entry.accepted) for entry in self.entries)

    def download_bytes(self) -> int:
        """Return the most bytes that the payloads may have, including their rejected items."""
        counts = [max(entry.submitted, len(entry.accepted)) for entry in self.entries]
        if self.reference:
            counts.append(self.reference.count)
        item_bytes = items.max_bytes(self.columns)
        return sum(items.payload_limit(item_bytes, count) for count in counts)

    def origin_of(self, entry: ManifestEntry) -> RowOrigin | None:
        """Return the origin of an entry's rows, or None if no network collected them."""
        return RowOrigin(self.network, entry.submission, entry.flagged) if self.network else None

    @property
    def lineage(self) -> Lineage:
        """The terms and origins of the accepted items and of the reference."""
        inherited = self.reference.lineage if self.reference else Lineage()
        terms = dict.fromkeys([DataTerms(self.license, self.consent), *inherited.terms])
        spans = [RowSpan(len(entry.accepted), self.origin_of(entry)) for entry in self.entries]
        return Lineage(tuple(terms), (*spans, *inherited.spans))

    def to_node(self) -> dict[str, Any]:
        """Return the dag-cbor node. Raises MalformedManifestError if a reader would reject it."""
        node: dict[str, Any] = msgspec.structs.asdict(self) | {
            "format": _FORMAT,
            "columns": to_node(self.columns),
            "entries": [msgspec.structs.asdict(entry) for entry in self.entries],
            "reference": self.reference and msgspec.structs.asdict(self.reference),
        }
        if self.reference:
            node["reference"]["lineage"] = msgspec.to_builtins(self.reference.lineage)
        self.from_node(node)
        return node

    @classmethod
    def from_node(cls, node: dag.Node) -> "Manifest":
        """Parse and validate a dag-cbor node. Raises MalformedManifestError."""
        if not isinstance(node, dict) or node.get("format") != _FORMAT:
            raise MalformedManifestError("not a dataset manifest from a campaign", expected=f'format "{_FORMAT}"')
        fields = {key: value for key, value in node.items() if key != "format"}
        try:
            manifest = msgspec.convert(fields, cls)
            check_columns(manifest.columns)
            items.max_bytes(manifest.columns)
            for part in filter(None, (*manifest.entries, manifest.reference)):
                require_unixfs(part.payload)
        except (msgspec.ValidationError, InvalidDataError, MalformedNodeError) as error:
            raise MalformedManifestError(f"manifest: {error}") from error
        if len({entry.submission for entry in manifest.entries}) != len(manifest.entries):
            raise MalformedManifestError("a submission appears twice")
        return manifest


def save(client: IpfsClient, manifest: Manifest) -> Cid:
    """Store and recursively pin a manifest and return its CID. Raises MalformedManifestError or TooLargeError."""
    return client.put_large_node(manifest.to_node())


def fetch_node(client: ContentSource, cid: Cid) -> large_nodes.LargeNode:
    """Fetch the manifest of any dataset, without checking its fields. Raises MalformedManifestError."""
    if cid.codec is not Multicodec.DAG_CBOR:
        raise MalformedManifestError(
            f"{cid} is a file or directory, not a dataset", remedy=f"make one with: hydra-node dataset create {cid}"
        )
    try:
        return large_nodes.read(cid, client.block)
    except MalformedNodeError as error:
        raise MalformedManifestError(f"{cid}: {error.what}") from error


def load_entry(client: ContentSource, columns: Sequence[Column], entry: ManifestEntry) -> Sequence[items.Item]:
    """Return the accepted items of one submission, with the sponsor's corrections.

    Raises:
        MalformedManifestError: The entry is inconsistent with its payload.
        MalformedSubmissionError: The payload is invalid.
    """
    payload = items.unpack(client.cat(entry.payload, items.MAX_PAYLOAD_BYTES))
    if entry.accepted and entry.accepted[-1] >= len(payload):
        raise MalformedManifestError(
            f"submission {entry.submission} has no item {entry.accepted[-1]}", expected=f"0..{len(payload) - 1}"
        )
    accepted = [payload[index] for index in entry.accepted]
    items.check(columns, accepted)
    checks = entry.row_checks()
    return [apply_corrections(columns, item, check.corrections) for item, check in zip(accepted, checks, strict=True)]


def correctable_columns(columns: Sequence[Column]) -> dict[str, Column]:
    """Return the columns that a sponsor can correct, by name: texts, such as transcripts, and class labels."""
    used = [each for each in columns if each.role != "unused"]
    return {each.name: each for each in used if each.kind == "text" or (each.kind, each.role) == ("category", "label")}


def apply_corrections(columns: Sequence[Column], item: items.Item, corrections: Sequence[Correction]) -> items.Item:
    """Return a well-formed item with some cells replaced. Raises InvalidDataError if a new value does not fit."""
    changes = {each.column: each.value for each in corrections}
    if not changes:
        return item
    if not changes.keys() <= correctable_columns(columns).keys():
        raise InvalidDataError("a correction names a column that is neither a text nor a class label")
    return items.encode(columns, items.parse(columns, item) | changes)


def load_reference(client: ContentSource, columns: Sequence[Column], payload: Cid) -> Sequence[items.Item]:
    """Return the items of a campaign's reference. Raises MalformedSubmissionError."""
    found = items.unpack(client.cat(payload, items.MAX_PAYLOAD_BYTES))
    items.check(columns, found)
    return found
