"""What a collection's entries add up to. This module reads and writes nothing."""

from dataclasses import dataclass, field

from msgspec import Struct
from msgspec.structs import replace

from hydra_node.collection.entries import (
    Arrived,
    Assessed,
    Closed,
    Decided,
    Entry,
    Examples,
    Items,
    StoredRow,
    Submitted,
    Terms,
    UploadWithdrawn,
    Voted,
)

FIRST_OWN_NUMBER = 100_000
"""Where the submission numbers of uploads that no chain has begin. The contract's numbers stay far below."""


class Upload(Struct, frozen=True):
    """The items that one person has sent at once, with the latest entry of each kind about them.

    Attributes:
        rows: The items. There are none once the upload is withdrawn.
    """

    received: Arrived
    rows: tuple[StoredRow, ...]
    submitted: Submitted | None = None
    assessed: Assessed | None = None
    decided: Decided | None = None
    voted: Voted | None = None
    withdrawn: UploadWithdrawn | None = None

    @property
    def number(self) -> int:
        """The upload's place in its collection, from 1."""
        return self.received.upload

    def own_id(self, campaign: int) -> int:
        """Return the submission ID that stands for this upload in reviews and datasets while no chain has it."""
        return campaign << 32 | FIRST_OWN_NUMBER + self.number


@dataclass
class CollectionState:
    """A collection's terms and uploads, as of the entries that `apply` has been given.

    Attributes:
        uploads: The uploads by their number, including the withdrawn ones.
        unerased: The rows of the withdrawn uploads of which the record still has texts, by the upload's number. Those
            of replaced examples are under 0.
        entries: How many entries have been applied.
    """

    terms: Terms | None = None
    examples: Examples | None = None
    is_closed: bool = False
    uploads: dict[int, Upload] = field(default_factory=dict)
    unerased: dict[int, tuple[StoredRow, ...]] = field(default_factory=dict)
    entries: int = 0
    _contents: dict[int, Items] = field(default_factory=dict)
    _by_payload: dict[str, tuple[int, ...]] = field(default_factory=dict)
    _by_commitment: dict[tuple[str, str], int] = field(default_factory=dict)
    _by_submission: dict[int, int] = field(default_factory=dict)

    def apply(self, entry: Entry) -> None:
        """Take the next entry of the record into account."""
        self.entries += 1
        match entry:
            case Terms():
                self.terms = entry
            case Examples():
                if self.examples:
                    self.unerased[0] = (*self.unerased.get(0, ()), *self.examples.rows)
                self.examples = entry
            case Closed():
                self.is_closed = True
            case Items():
                self._contents[entry.upload] = entry
            case Arrived():
                self._receive(entry)
            case _ if upload := self.uploads.get(entry.upload):
                self.uploads[entry.upload] = _updated(upload, entry)
                if isinstance(entry, Submitted):
                    self._by_submission[entry.submission] = entry.upload
                if isinstance(entry, UploadWithdrawn) and upload.rows:
                    self.unerased[entry.upload] = upload.rows

    def with_payload(self, payload: str) -> list[Upload]:
        """Return the uploads that are not withdrawn and have this CID. Several people may give the same answers."""
        uploads = (self.uploads[number] for number in self._by_payload.get(payload, ()))
        return [each for each in uploads if not each.withdrawn]

    def with_commitment(self, contributor: str, commitment: bytes) -> Upload | None:
        """Return the upload that the account `contributor` has announced under this hash, if there is one."""
        return self.uploads.get(self._by_commitment.get((contributor, commitment.hex()), 0))

    def with_submission(self, submission: int) -> Upload | None:
        """Return the upload with this submission ID, which may be the chain's or the upload's `own_id`."""
        own_number = submission % 2**32 - FIRST_OWN_NUMBER
        return self.uploads.get(self._by_submission.get(submission, own_number))

    def _receive(self, entry: Arrived) -> None:
        content = self._contents.pop(entry.upload, None)
        if earlier := self.uploads.get(entry.upload):  # it was sent again, after its first commitment had failed
            self.uploads[entry.upload] = replace(earlier, received=entry, submitted=None)
        else:
            self.uploads[entry.upload] = Upload(entry, content.rows if content else ())
            self._by_payload[entry.payload] = (*self._by_payload.get(entry.payload, ()), entry.upload)
        self._by_commitment[entry.contributor, entry.commitment] = entry.upload


def _updated(upload: Upload, entry: Submitted | Assessed | Decided | Voted | UploadWithdrawn) -> Upload:
    match entry:
        case Submitted():
            return replace(upload, submitted=entry)
        case Assessed():
            return replace(upload, assessed=entry)
        case Decided():
            return upload if upload.withdrawn else replace(upload, decided=entry)
        case Voted():
            return replace(upload, voted=entry)
        case UploadWithdrawn():
            return replace(upload, withdrawn=entry, rows=(), decided=None)
