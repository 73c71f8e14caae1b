"""The manifest of a campaign's dataset, which lists the items that were accepted from each submission.

A manifest is a DAG-CBOR node. It links to each submission's *payload*, the file with all its items, so pinning the
manifest retains the data. The entries of a long campaign span several blocks; see `large_nodes`. A given CID yields the
same rows in the same order on every machine.
"""

from collections.abc import Sequence
from enum import StrEnum, auto
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, Protocol

import msgspec
from msgspec import UNSET, Meta, UnsetType

from hydra_node.datasets import items, judgments, sealed
from hydra_node.datasets.columns import Column, check_columns, to_node
from hydra_node.datasets.errors import InvalidDataError, MalformedManifestError
from hydra_node.datasets.lineage import DataTerms, Lineage, RowOrigin, RowSpan
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld import dag, large_nodes
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import require_unixfs

if TYPE_CHECKING:
    from hydra_node.ipfs.blocks import Blocks


MAX_GROUP_NAME = 300
_FORMAT = "hydra-dataset-2"


class ContentSource(Protocol):
    """Anything that fetches IPFS content by its CID and verifies its hash, such as `Blocks`."""

    def cat(self, cid: Cid, max_bytes: int = ...) -> bytes:
        """Return the contents of the file with this CID, which may have at most `max_bytes`."""

    def block(self, cid: Cid) -> bytes:
        """Return the bytes of the single IPFS block with this CID."""


class CheckResult(StrEnum):
    """Whether people have reviewed a contributed row. An unscored row has not even been seen by a validator.

    Listeners or the sponsor confirm a row. `CORRECTED` is the sponsor's work.
    """

    UNSCORED = auto()
    UNCHECKED = auto()
    CONFIRMED = auto()
    CORRECTED = auto()
    CORRECTED_BY_LISTENER = auto()


class Correction(NamedTuple):
    """A correction of one cell of a contributed row, such as a transcript or a label.

    `value` replaces the `original` in the `column` when the dataset is read. The submitted file stays unchanged.
    """

    column: str
    original: str
    value: str


class RowCheck(NamedTuple):
    """What the human review and the automatic quality checks have found about one contributed row.

    Attributes:
        item: The row's index among the items of its submission.
        result: Whether people have confirmed or corrected the row.
        votes_for: How many listeners accepted the recording.
        votes_against: How many listeners voted to drop the recording.
        doubt: The validator's estimate, from 0 to 1, that something is wrong with the recording. None for other rows.
        fault: The likeliest reason for that doubt, such as "clipping" or "none". Empty for other rows.
        corrections: The cells that the sponsor or a listener has replaced. Readers of the dataset get the new values.
    """

    item: int
    result: CheckResult = CheckResult.UNCHECKED
    votes_for: int = 0
    votes_against: int = 0
    doubt: float | None = None
    fault: str = ""
    corrections: tuple[Correction, ...] = ()


class ManifestEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The part of a campaign's dataset that comes from one submission: which of its items were accepted.

    Attributes:
        payload: The CID of the file with all submitted items.
        contributor: The address of the account that submitted them.
        submission: The submission's ID on chain.
        accepted: The indices of the accepted items, in ascending order.
        scores: The score of each accepted item, from 1 to 64. It is 0 while the campaign is still open.
        flagged: The number of items with a moderation flag that the sponsor has not reviewed.
        submitted: The number of all items in the payload, which bounds what a reader downloads.
        checks: The results of the review, only for the rows that have any; see `row_checks`.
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
        """Return what the review has found about each accepted item of this submission, in order.

        An item that was not reviewed gets a `RowCheck` with the default values, which mean "unchecked".
        """
        known = {check.item: check for check in self.checks}
        return [known.get(index) or RowCheck(index) for index in self.accepted]


class Reference(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A campaign's reference set: the sponsor's own examples, against which submissions are scored.

    Attributes:
        payload: The CID of the file with the examples.
        count: The number of examples.
        lineage: Who gave the examples, if they were taken from a dataset such as that of an earlier campaign.
    """

    payload: Cid
    count: Annotated[int, Meta(ge=1, le=items.MAX_ITEMS)]
    lineage: Lineage = Lineage()


class Manifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The description of the dataset that a campaign has collected.

    The dataset's rows are the contributors' accepted items, followed by the sponsor's own examples.

    Attributes:
        columns: The columns of every row.
        license: The license that every contributor accepted.
        consent: The consent statement that every contributor accepted.
        network: The name of the deployment on which the campaign ran.
        selection: A digest of the campaign and of what its review changed. Withdrawals do not change it.
        rule: The name of the scoring rule that accepted the items. It is "" if the campaign was still open, so that
            only a validator's checks have accepted them.
        entries: The accepted items of each submission.
        reference: The sponsor's own examples, if the dataset includes them.
        groups: One tuple for each class, and then for each group in `wanted`. It holds the number of the class or
            group, and three counts of its items: among the sponsor's examples, submitted, and accepted.
        wanted: The names of the groups, such as dialects, of which the sponsor asked for more.
        prompted: The columns that the sponsor supplied, such as the sentences to read.
        languages: The languages of the data, as ISO 639 codes.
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
        """Return an upper bound on the bytes that reading the dataset downloads, including its rejected items."""
        counts = [max(entry.submitted, len(entry.accepted)) for entry in self.entries]
        if self.reference:
            counts.append(self.reference.count)
        item_bytes = items.max_bytes(self.columns)
        return sum(items.payload_limit(item_bytes, count) for count in counts)

    def origin_of(self, entry: ManifestEntry, item: int | UnsetType = UNSET) -> RowOrigin | None:
        """Return the origin of an entry's rows, or of the row with one `item`. It is None if `network` is empty."""
        return RowOrigin(self.network, entry.submission, entry.flagged, item) if self.network else None

    @property
    def lineage(self) -> Lineage:
        """The dataset's licenses and consent statements, and the submission from which each of its rows came."""
        inherited = self.reference.lineage if self.reference else Lineage()
        terms = dict.fromkeys([DataTerms(self.license, self.consent), *inherited.terms])
        spans = [RowSpan(len(entry.accepted), self.origin_of(entry), entry.accepted) for entry in self.entries]
        return Lineage(tuple(terms), (*spans, *inherited.spans))

    def to_node(self) -> dict[str, Any]:
        """Convert the manifest to a DAG-CBOR node. Raises MalformedManifestError if a reader would reject it."""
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
    def from_node(cls, node: dag.Node) -> Manifest:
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


def save(client: Blocks, manifest: Manifest) -> Cid:
    """Store a campaign's manifest in IPFS, pin it together with the data that it links to, and return its CID.

    Raises:
        MalformedManifestError: A reader would reject the manifest.
        TooLargeError: The manifest exceeds the size limit of a node.
    """
    return client.put_large_node(manifest.to_node())


def fetch_node(client: ContentSource, cid: Cid) -> large_nodes.LargeNode:
    """Fetch the manifest of any dataset as a DAG-CBOR value, without validating its fields.

    Raises:
        MalformedManifestError: The CID names a file or a folder, or the node cannot be decoded.
    """
    if cid.codec is not Multicodec.DAG_CBOR:
        raise MalformedManifestError(
            f"{cid} is a file or directory, not a dataset", remedy=f"make one with: hydra-node dataset create {cid}"
        )
    try:
        return large_nodes.read(cid, client.block)
    except MalformedNodeError as error:
        raise MalformedManifestError(f"{cid}: {error.what}") from error


def load_entry(client: ContentSource, columns: Sequence[Column], entry: ManifestEntry) -> Sequence[items.Item]:
    """Download one submission, and return its accepted items with the sponsor's corrections applied.

    Raises:
        MalformedManifestError: The entry is inconsistent with its payload.
        MalformedSubmissionError: The payload is invalid.
    """
    data = client.cat(entry.payload, items.MAX_PAYLOAD_BYTES)
    if sealed.is_sealed(data):
        remedy = "save the dataset with `hydra-node dataset pull`, and use those files"
        raise MalformedManifestError(f"Hydra 0.5 has sealed submission {entry.submission}", remedy=remedy)
    payload = items.unpack(data)
    if entry.accepted and entry.accepted[-1] >= len(payload):
        raise MalformedManifestError(
            f"submission {entry.submission} has no item {entry.accepted[-1]}", expected=f"0..{len(payload) - 1}"
        )
    accepted = [payload[index] for index in entry.accepted]
    items.check(columns, accepted)
    checks = entry.row_checks()
    return [apply_corrections(columns, item, check.corrections) for item, check in zip(accepted, checks, strict=True)]


def correctable_columns(columns: Sequence[Column]) -> dict[str, Column]:
    """Return the columns that a sponsor can correct, by name: texts, such as transcripts, and class labels.

    Of a judgment, only the written answer can be corrected, since a vote is its judge's own.
    """
    if judgments.are_judgments(columns):
        return {each.name: each for each in columns if each.name == judgments.WRITTEN}
    used = [each for each in columns if each.role != "unused"]
    return {each.name: each for each in used if each.kind == "text" or (each.kind, each.role) == ("category", "label")}


def apply_corrections(columns: Sequence[Column], item: items.Item, corrections: Sequence[Correction]) -> items.Item:
    """Return a valid encoded row with the sponsor's `corrections` applied to its cells.

    Raises:
        InvalidDataError: A column cannot be corrected, or a new value does not fit its column.
    """
    changes = {each.column: each.value for each in corrections}
    if not changes:
        return item
    if not changes.keys() <= correctable_columns(columns).keys():
        raise InvalidDataError("a correction names a column that is neither a text nor a class label")
    return items.encode(columns, items.parse(columns, item) | changes)


def load_reference(client: ContentSource, columns: Sequence[Column], payload: Cid) -> Sequence[items.Item]:
    """Download and validate a campaign's reference set, the sponsor's own examples. Raises MalformedSubmissionError."""
    found = items.unpack(client.cat(payload, items.MAX_PAYLOAD_BYTES))
    items.check(columns, found)
    return found
