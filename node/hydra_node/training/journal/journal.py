"""A trainer's on-disk journal of committed steps, their certificates and the segments posted on chain.

Each record is a frame in a write-ahead log: a crash loses at most the unfinished step, and disk corruption only the
affected frames. Compaction drops the vectors of posted steps, which the block store holds from then on.
"""

import contextlib
import hashlib
import logging
import struct
import threading
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, Self

import msgspec
from msgspec import structs

from hydra_node.curves import StepMetrics
from hydra_node.errors import HydraError
from hydra_node.filesystem import sync_directory
from hydra_node.training.config.spec import MAX_SEGMENT_STEPS
from hydra_node.training.journal.payroll import Payroll
from hydra_node.training.journal.unconfirmed import UnconfirmedContributions
from hydra_node.training.journal.wal import WriteAheadLog, recover

MAX_SEGMENT = 1 << 26  # a document holds no vectors, so its size does not depend on the model
# Peers choose the sizes of records. These bounds keep every document below MAX_SEGMENT.
MAX_ENTRY_BYTES, _ENTRIES_BYTES, _VIEWS_BYTES = MAX_SEGMENT // 64, MAX_SEGMENT // 2, MAX_SEGMENT // 4
FILE_BYTES = 1 << 20
MAX_UNCONFIRMED = 4  # per segment, because each one is audited

_Cid = Annotated[str, msgspec.Meta(max_length=128)]
_Digest = Annotated[bytes, msgspec.Meta(max_length=32)]
_log = logging.getLogger(__name__)


class InvalidJournalError(HydraError):
    """A journal or journal segment is malformed or inconsistent."""


class JournalEntry(msgspec.Struct, frozen=True, tag="step"):
    """A committed step. All byte strings are the canonical encodings that were signed.

    `contribution` is this member's vector (empty if none) and `result` the aggregated gradient, packed by the codec;
    both may be empty once posted. The digests are those of the training state before and after the step.
    """

    step: int
    record: bytes
    certificate: bytes
    contribution: memoryview
    result: memoryview
    pre_digest: bytes
    post_digest: bytes
    metrics: StepMetrics = StepMetrics()


class JournalView(msgspec.Struct, frozen=True, tag="view"):
    """A view change, needed to verify the hash chain of step records."""

    number: int
    record: bytes
    certificate: bytes


class Posted(msgspec.Struct, frozen=True, tag="posted"):
    """Marks steps first..last as posted on chain under `digest`, with their segment stored under `cid`."""

    first: int
    last: int
    digest: bytes
    cid: str


class Rollback(msgspec.Struct, frozen=True, tag="voided"):
    """Marks steps from `first` on as rolled back by a takeover; `views` also drops all views after a fresh start."""

    first: int
    views: bool = False


class SegmentEntry(msgspec.Struct, frozen=True):
    """A journal entry without its vectors; `sent` is whether this member contributed."""

    step: int
    record: bytes
    certificate: bytes
    sent: bool
    pre_digest: _Digest
    post_digest: bytes
    metrics: StepMetrics = StepMetrics()


class UnconfirmedClaim(msgspec.Struct, frozen=True):
    """Claims the contribution with `digest`, stored under `cid`, in case the record of `step` includes it."""

    step: int
    pre_digest: _Digest
    digest: bytes
    cid: _Cid


class SegmentDocument(msgspec.Struct, frozen=True):
    """The document that a trainer uploads for a round. Its hash is posted on chain.

    `views` lists all known view changes, or the latest that fit.
    `results` are the CIDs of the files with the entries' aggregated gradients,
    and `contributions` of those with this trainer's vectors for entries with `sent`. Each file concatenates
    `vectors_per_file` vectors. `checkpoint` is the final model's CID, set only in the last segment.
    `unconfirmed` claims may be for steps outside first..last. Only a gateway has a `payroll`.
    """

    version: int
    job: str
    peer: str
    first: int
    last: int
    views: tuple[JournalView, ...]
    entries: tuple[SegmentEntry, ...]
    results: tuple[_Cid, ...]
    contributions: tuple[_Cid, ...]
    checkpoint: str = ""
    unconfirmed: Annotated[tuple[UnconfirmedClaim, ...], msgspec.Meta(max_length=MAX_UNCONFIRMED)] = ()
    payroll: Payroll | None = None


class Segment(NamedTuple):
    """An encoded segment document and its SHA-256, which is posted on chain."""

    first: int
    last: int
    document: bytes
    digest: bytes


class _Unposted(NamedTuple):
    """A step's bytes in vector files and in its document, and the samples that this process has contributed to it."""

    vectors: int
    document: int
    samples: int


_encoder = msgspec.msgpack.Encoder(order="deterministic")
_records = msgspec.msgpack.Decoder(JournalEntry | JournalView | Posted | Rollback)
_segments = msgspec.msgpack.Decoder(SegmentDocument)
_LENGTHS = struct.Struct(">QQ")
_EMPTY = memoryview(b"")


def _encode(record: JournalEntry | JournalView | Posted | Rollback) -> tuple[bytes | memoryview, ...]:
    """Return a frame's buffers. Vectors bypass MessagePack, which would copy them and is limited to 4 GiB."""
    vectors = [_EMPTY, _EMPTY]
    if isinstance(record, JournalEntry):
        vectors = [memoryview(vector).cast("B") for vector in (record.contribution, record.result)]
        record = structs.replace(record, contribution=_EMPTY, result=_EMPTY)
    return _LENGTHS.pack(*map(len, vectors)), *vectors, _encoder.encode(record)


def _decode(payload: bytes) -> JournalEntry | JournalView | Posted | Rollback:
    (own, result), data = _LENGTHS.unpack_from(payload), memoryview(payload)[_LENGTHS.size :]
    record: JournalEntry | JournalView | Posted | Rollback = _records.decode(data[own + result :])
    if isinstance(record, JournalEntry):
        return structs.replace(record, contribution=data[:own], result=data[own : own + result])
    return record


class Journal:
    """A thread-safe, single-process journal. Step numbers increase, with gaps where the member was offline."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self.unconfirmed = UnconfirmedContributions(path.with_name(f"{path.name}.unconfirmed"))
        self._path = path
        self._lock = threading.RLock()
        self._offsets: dict[int, int] = {}
        self._views: list[JournalView] = []
        self._unposted: dict[int, _Unposted] = {}  # by step
        self._posted_samples = 0
        self._reclaimable_bytes = 0  # vectors that were posted or rolled back
        self._missed = -1
        self._rollbacks: list[Rollback] = []  # since the last compaction
        self._load()
        self._wal = WriteAheadLog(path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._wal.close()

    def sync(self) -> None:
        """Flush all appended records to stable storage."""
        self._wal.sync()

    @property
    def last(self) -> int:
        """The latest step, whether written or missed; -1 if there is none."""
        with self._lock:
            return max(next(reversed(self._offsets), -1), self._missed)

    @property
    def last_view(self) -> int:
        """The latest view number; 0 if there is none."""
        with self._lock:
            return self._views[-1].number if self._views else 0

    @property
    def credited(self) -> int:
        """The samples that were appended since the journal was opened, unless they were rolled back before a post."""
        with self._lock:
            return self._posted_samples + sum(each.samples for each in self._unposted.values())

    def append_view(self, view: JournalView) -> None:
        with self._lock:
            if view.number <= self.last_view:
                raise InvalidJournalError(f"view numbers must increase, got {view.number} after {self.last_view}")
            self._wal.append(*_encode(view))
            self._views.append(view)

    def append(self, entry: JournalEntry, samples: int = 0) -> None:
        """Append a committed step with this member's `samples`. Steps up to `last` are only checked, if present."""
        with self._lock:
            if entry.step > self.last and _size(entry) > MAX_ENTRY_BYTES:
                _log.warning("the record of step %d is too large to be posted, so it will not be paid", entry.step)
                self._missed = entry.step
            elif entry.step > self.last:
                self._index(entry, self._wal.append(*_encode(entry)), samples)
            elif entry.step in self._offsets and self.entry(entry.step).record != entry.record:
                raise InvalidJournalError(
                    f"step {entry.step} was already committed with a different record",
                    remedy=f"this journal belongs to another run: move {self._path} away",
                )

    def mark_missed(self, step: int) -> None:
        """Advance `last`, in memory only, to a committed step that could not be written."""
        with self._lock:
            self._missed = step

    def roll_back(self, first: int) -> None:
        """Roll back the steps from `first` on. Their replacements will be posted again."""
        with self._lock:
            if first <= self.last:
                self._append_rollback(Rollback(first))

    def reset_if_restarted(self, first_view: bytes) -> None:
        """Discard all steps and views if the first view differs: the swarm lost its state and started over."""
        with self._lock:
            if self._views and self._views[0].number == 1 and self._views[0].record != first_view:
                self._append_rollback(Rollback(0, views=True))

    def _append_rollback(self, record: Rollback) -> None:
        self._wal.append(*_encode(record))
        self._index(record, 0)

    def _truncate(self, first: int) -> None:
        self._offsets = {step: offset for step, offset in self._offsets.items() if step < first}
        self._missed = min(self._missed, first - 1)
        self._release(first, max(self._unposted, default=first))

    def _release(self, first: int, last: int) -> int:
        """Forget that steps are unposted, and return their samples."""
        released = [self._unposted.pop(step) for step in list(self._unposted) if first <= step <= last]
        self._reclaimable_bytes += sum(each.vectors for each in released)
        return sum(each.samples for each in released)

    def revision(self, first: int, last: int) -> object:
        """Return a value that changes when any of steps first..last is appended or rolled back."""
        return [self._offsets.get(step) for step in range(first, last + 1)]

    def mark_posted(self, posted: Posted, revision: object = None) -> None:
        """Record that a segment is on chain, so that a restart does not repost it. Must not be called concurrently.

        Raises InvalidJournalError if its steps have changed since the given `revision`.
        """
        with self._lock:
            if revision not in (None, self.revision(posted.first, posted.last)):
                raise InvalidJournalError("a rollback replaced steps while they were being posted")
            self._posted_samples += self._release(posted.first, posted.last)
            # If the disk is full, the next run reposts the segment and learns that it is already on chain.
            with contextlib.suppress(OSError):
                self._wal.append(*_encode(posted))
                self.sync()
            should_compact = 2 * self._reclaimable_bytes > self._wal.size
        if should_compact:
            self._compact()

    def _compact(self) -> None:
        """Atomically rewrite the file without the vectors that are no longer needed."""
        temporary = self._path.with_name(f"{self._path.name}.new")
        try:
            temporary.unlink(missing_ok=True)  # left over from a crash during compaction
            with Journal(temporary) as journal:
                self._rollbacks = []
                # Copy the bulk without the lock, so that appends block only while the remainder is copied.
                self._copy(journal)
                journal.sync()
                with self._lock:
                    for record in self._rollbacks:
                        journal._append_rollback(record)
                    self._copy(journal)
                    journal.sync()
                    journal.close()
                    self._replace_with(journal)
            sync_directory(self._path.parent)
        except (OSError, InvalidJournalError) as error:
            _log.warning("failed to compact journal %s; retrying after the next post: %s", self._path, error)
        finally:
            temporary.unlink(missing_ok=True)

    def _copy(self, journal: "Journal") -> None:
        """Copy the records that `journal` lacks, omitting the vectors of posted steps."""
        for view in self._views[len(journal._views) :]:
            journal.append_view(view)
        for entry in self.entries(journal.last + 1, self.last):
            unposted = entry.step in self._unposted
            journal.append(entry if unposted else structs.replace(entry, contribution=_EMPTY, result=_EMPTY))
            del entry

    def _replace_with(self, journal: "Journal") -> None:
        self._wal.close()  # Windows cannot replace an open file
        try:
            journal._path.replace(self._path)
            self._offsets, self._reclaimable_bytes = journal._offsets, 0
        finally:
            self._wal = WriteAheadLog(self._path)

    def entry(self, step: int) -> JournalEntry:
        (entry,) = self.entries(step, step)
        return entry

    def entries(self, first: int, last: int) -> Iterator[JournalEntry]:
        """Yield the entries with first <= step <= last in ascending order."""
        with self._lock:
            offsets = [offset for step, offset in self._offsets.items() if first <= step <= last]
            wal, file = self._wal, self._wal.open()
        with file:
            for offset in offsets:
                payload = wal.read(file, offset)
                entry = None if payload is None else _decode(payload)
                if not isinstance(entry, JournalEntry):
                    raise InvalidJournalError(f"journal {self._path} was modified while in use")
                yield entry
                del payload, entry  # here and in callers: free a step's vectors before reading the next

    def unposted(self, segment_steps: int, *, ended: bool = False) -> list[tuple[int, int]]:
        """Return the (first, last) unposted steps of each complete round.

        A step belongs to round `step // segment_steps`. A partial last round is included only if training has `ended`.
        A round whose records exceed one document is split.
        """
        with self._lock:
            unposted = dict(self._unposted)
            complete = (self.last + 1) // segment_steps
        parts, total = dict[tuple[int, int], list[int]](), 0
        for step, each in unposted.items():
            total += each.document
            parts.setdefault((step // segment_steps, total // _ENTRIES_BYTES), []).append(step)
        return [(steps[0], steps[-1]) for (number, _), steps in sorted(parts.items()) if ended or number < complete]

    def files(self, first: int, last: int, kind: Literal["result", "contribution"]) -> Iterator[list[memoryview]]:
        """Yield the vectors of each of a segment's files, one file at a time."""
        file: list[memoryview] = []
        for entry in self.entries(first, last):
            if vector := getattr(entry, kind):
                file.append(vector)
                if len(file) >= vectors_per_file(len(vector)):
                    yield file
                    file = []
            del entry, vector
        if file:
            yield file

    def segment(
        self,
        first: int,
        last: int,
        *,
        job: str,
        peer: str,
        results: tuple[str, ...],
        contributions: tuple[str, ...],
        checkpoint: str = "",
        unconfirmed: tuple[UnconfirmedClaim, ...] = (),
        payroll: Payroll | None = None,
    ) -> Segment:
        """Build the segment for steps first..last; `results` and `contributions` are the CIDs of its vector files."""
        entries = tuple(map(to_segment_entry, self.entries(first, last)))
        with self._lock:
            fitting = sum(total <= _VIEWS_BYTES for total in accumulate(map(_size, reversed(self._views))))
            views = tuple(self._views[len(self._views) - fitting :])
        document = _encoder.encode(
            SegmentDocument(
                1, job, peer, first, last, views, entries, results, contributions, checkpoint, unconfirmed, payroll
            )
        )
        return Segment(first, last, document, hashlib.sha256(document).digest())

    def _load(self) -> None:
        corrupt: list[int] = []
        for offset, payload in recover(self._path):
            if payload is None:
                corrupt.append(self.last)
            else:
                self._index(_decode(payload), offset)
        if corrupt:
            _log.warning(
                "journal %s has %d corrupt regions, the first after step %d: unreadable records are skipped, and "
                "unposted steps among them will not be paid. Check the disk",
                self._path,
                len(corrupt),
                corrupt[0],
            )

    def _index(self, record: JournalEntry | JournalView | Posted | Rollback, offset: int, samples: int = 0) -> None:
        if isinstance(record, Posted):
            self._release(record.first, record.last)
        elif isinstance(record, JournalView):
            self._views.append(record)
        elif isinstance(record, Rollback):
            self._rollbacks.append(record)
            self._views = [] if record.views else self._views
            self._truncate(record.first)
        else:
            if record.step <= self.last:
                self._truncate(record.step)  # the rollback record was lost to corruption
            self._offsets[record.step] = offset
            if size := memoryview(record.result).nbytes + memoryview(record.contribution).nbytes:
                self._unposted[record.step] = _Unposted(size, _size(record), samples)


def _size(entry: JournalEntry | JournalView) -> int:
    """Return an upper bound on the bytes that an entry or view takes in a document."""
    return len(entry.record) + len(entry.certificate) + 512


def vectors_per_file(width: int) -> int:
    """Return how many vectors of `width` bytes share a file. Large ones are fetched and deleted individually."""
    return max(1, FILE_BYTES // width)


def to_segment_entry(entry: JournalEntry) -> SegmentEntry:
    sent, digests = bool(entry.contribution), (entry.pre_digest, entry.post_digest)
    return SegmentEntry(entry.step, entry.record, entry.certificate, sent, *digests, entry.metrics)


def read_segment(document: bytes, digest: bytes) -> SegmentDocument:
    """Decode a segment document and check its on-chain `digest`, size limits and step order.

    The caller must verify the records, signatures and vector files.
    """
    if len(document) > MAX_SEGMENT:
        raise InvalidJournalError(f"a segment has {len(document):,} bytes", expected=f"at most {MAX_SEGMENT:,}")
    if hashlib.sha256(document).digest() != digest:
        raise InvalidJournalError("a segment does not hash to the digest on chain", expected=f"sha-256 {digest.hex()}")
    try:
        segment = _segments.decode(document)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidJournalError(f"cannot decode the segment: {error}") from error
    steps = [entry.step for entry in segment.entries]
    if (
        segment.version != 1
        or len(steps) > MAX_SEGMENT_STEPS
        or steps != sorted(set(steps))
        or any(not segment.first <= step <= segment.last for step in steps)
        or bool(segment.contributions) != any(entry.sent for entry in segment.entries)
    ):
        raise InvalidJournalError(
            f"a segment of steps {segment.first} to {segment.last} is malformed",
            expected=f"version 1, up to {MAX_SEGMENT_STEPS} increasing steps in range, and a CID for any contributions",
        )
    return segment
