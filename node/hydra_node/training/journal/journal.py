"""What a trainer did, on its own disk: committed steps with the proofs of them, and what was posted on chain.

Each of these is a frame of one file (`frames`): a killed process loses at most its unfinished step, a damaged disk the
steps that lay there; `sync` puts the file beyond a loss of power. Vectors leave it once they are posted: then the store
has them.
"""

import contextlib
import hashlib
import logging
import threading
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

import msgspec
from msgspec import structs

from hydra_node.errors import HydraError
from hydra_node.storage.disk import sync_directory
from hydra_node.training.config.spec import MAX_ROUND_STEPS
from hydra_node.training.journal.wal import WriteAheadLog, recover

MAX_SEGMENT = 1 << 26

_log = logging.getLogger(__name__)


class InvalidJournalError(HydraError):
    """A journal or a segment of one cannot be used."""


class JournalEntry(msgspec.Struct, frozen=True, tag="step"):
    """One committed step as its member saw it; all byte strings are the canonical forms that were signed.

    `contribution` is the vector as sent, little-endian float32, empty when this member sent none; `result` the
    agreed gradient that was applied; `pre_digest` and `post_digest` those of the training state before and after.
    Of a step that was posted both vectors may be empty.
    """

    step: int
    record: bytes
    certificate: bytes
    contribution: memoryview
    result: memoryview
    pre_digest: bytes
    post_digest: bytes


class JournalView(msgspec.Struct, frozen=True, tag="view"):
    """The change to view `number` in the log of the steps: without it the chain of records cannot be checked."""

    number: int
    record: bytes
    certificate: bytes


class Posted(msgspec.Struct, frozen=True, tag="posted"):
    """The steps first..last are on chain under `digest`, their segment in the store under `cid`."""

    first: int
    last: int
    digest: bytes
    cid: str


class Voided(msgspec.Struct, frozen=True, tag="voided"):
    """A takeover made the steps from `first` on void: they come again, otherwise.

    Where all began anew, from another first view, so are the `views`.
    """

    first: int
    views: bool = False


class SegmentEntry(msgspec.Struct, frozen=True):
    """A step in a segment: a journal entry without its vectors; `sent` says whether there was a contribution."""

    step: int
    record: bytes
    certificate: bytes
    sent: bool
    pre_digest: bytes
    post_digest: bytes


class SegmentDocument(msgspec.Struct, frozen=True):
    """What a trainer uploads for a round; its hash is on chain.

    `views` are all changes of view that it knew, from the first. `results` and `contributions` are CIDs of files:
    the agreed gradients of the entries, and what this trainer sent in those with `sent`, one after the other. The
    latter is empty when it sent none. `checkpoint` is the final model's CID in the last segment, else empty.
    """

    version: int
    job: str
    peer: str
    first: int
    last: int
    views: tuple[JournalView, ...]
    entries: tuple[SegmentEntry, ...]
    results: str
    contributions: str
    checkpoint: str = ""


class Segment(NamedTuple):
    """A segment's document and its SHA-256, which goes on chain."""

    first: int
    last: int
    document: bytes
    digest: bytes


_encoder = msgspec.msgpack.Encoder(order="deterministic")
_notes = msgspec.msgpack.Decoder(JournalEntry | JournalView | Posted | Voided)
_segments = msgspec.msgpack.Decoder(SegmentDocument)


class Journal:
    """The journal at `path`, for one process and any of its threads.

    Steps only rise; those missed while away are absent.
    """

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._path = path
        self._lock = threading.RLock()
        self._places: dict[int, int] = {}
        self._views: list[JournalView] = []
        self._due: dict[int, int] = {}  # the steps that are to be posted, and the bytes of their vectors
        self._spare = 0  # bytes of vectors that nobody needs any more
        self._missed = -1
        self._voided: list[Voided] = []  # since the file was last written anew
        self._load()
        self._frames = WriteAheadLog(path)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._frames.close()

    def sync(self) -> None:
        """Waits until everything appended is on the disk itself."""
        self._frames.sync()

    @property
    def last(self) -> int:
        """The newest step, there or missed; -1 when there is none."""
        with self._lock:
            return max(next(reversed(self._places), -1), self._missed)

    @property
    def last_view(self) -> int:
        """The number of the newest view, 0 when there is none."""
        with self._lock:
            return self._views[-1].number if self._views else 0

    def append_view(self, view: JournalView) -> None:
        """Adds a change of view; numbers only rise."""
        with self._lock:
            if view.number <= self.last_view:
                raise InvalidJournalError(
                    f"view {view.number} comes after view {self.last_view}", expected="rising numbers"
                )
            self._frames.append(_encoder.encode(view))
            self._views.append(view)

    def append(self, entry: JournalEntry) -> None:
        """Adds the next committed step; earlier ones stay as they are, there or not."""
        with self._lock:
            if entry.step > self.last:
                self._index(entry, self._frames.append(_encoder.encode(entry)))
            elif entry.step in self._places and self.entry(entry.step).record != entry.record:
                raise InvalidJournalError(
                    f"step {entry.step} was committed with another record before",
                    remedy=f"this journal belongs to another run: move {self._path} away",
                )

    def miss(self, step: int) -> None:
        """Counts a committed step that could not be added as the newest one, as long as this process lives."""
        with self._lock:
            self._missed = step

    def void(self, first: int) -> None:
        """Forgets the steps from `first` on; what comes in their place is posted anew."""
        with self._lock:
            if first <= self.last:
                self._void(Voided(first))

    def begin(self, first_view: bytes) -> None:
        """Makes all void that is of a swarm with another first view: its state was lost, and all began anew."""
        with self._lock:
            if self._views and self._views[0].number == 1 and self._views[0].record != first_view:
                self._void(Voided(0, views=True))

    def _void(self, note: Voided) -> None:
        self._frames.append(_encoder.encode(note))
        self._index(note, 0)

    def _forget(self, first: int) -> None:
        self._places = {step: place for step, place in self._places.items() if step < first}
        self._missed = min(self._missed, first - 1)
        self._release(first, max(self._due, default=first))

    def _release(self, first: int, last: int) -> None:
        for step in [step for step in self._due if first <= step <= last]:
            self._spare += self._due.pop(step)

    def mark_posted(self, posted: Posted) -> None:
        """Remembers that a segment is on chain, so that a restart does not post it again. For one thread at a time."""
        with self._lock:
            self._release(posted.first, posted.last)
            # On a full disk the next start posts it again, and hears that the chain has it.
            with contextlib.suppress(OSError):
                self._frames.append(_encoder.encode(posted))
                self.sync()
            worthwhile = 2 * self._spare > self._frames.size
        if worthwhile:
            self._shrink()

    def _shrink(self) -> None:
        """Writes the file anew without the vectors that nobody needs; a kill leaves the old one or the new one."""
        fresh = self._path.with_name(f"{self._path.name}.new")
        try:
            fresh.unlink(missing_ok=True)  # of a process that was killed here
            with Journal(fresh) as journal:
                self._voided = []
                # Steps are added all the while, and only what they add is copied while they wait.
                self._copy(journal)
                journal.sync()
                with self._lock:
                    for note in self._voided:
                        journal._void(note)
                    self._copy(journal)
                    journal.sync()
                    journal.close()
                    self._become(journal)
            sync_directory(self._path.parent)
        except (OSError, InvalidJournalError) as error:
            _log.warning("the journal %s stays as long as it is until the next post: %s", self._path, error)
        finally:
            fresh.unlink(missing_ok=True)

    def _copy(self, journal: "Journal") -> None:
        """Adds to `journal` what it lacks and will be needed."""
        for view in self._views[len(journal._views) :]:
            journal.append_view(view)
        nothing = memoryview(b"")
        for entry in self.entries(journal.last + 1, self.last):
            due = entry.step in self._due
            journal.append(entry if due else structs.replace(entry, contribution=nothing, result=nothing))

    def _become(self, journal: "Journal") -> None:
        self._frames.close()  # Windows replaces no open file
        try:
            journal._path.replace(self._path)
            self._places, self._spare = journal._places, 0
        finally:
            self._frames = WriteAheadLog(self._path)

    def entry(self, step: int) -> JournalEntry:
        """The entry of a step."""
        (entry,) = self.entries(step, step)
        return entry

    def entries(self, first: int, last: int) -> Iterator[JournalEntry]:
        """Entries with first <= step <= last, rising."""
        with self._lock:
            places = [place for step, place in self._places.items() if first <= step <= last]
            frames, file = self._frames, self._frames.open()
        with file:
            for place in places:
                payload = frames.read(file, place)
                entry = None if payload is None else _notes.decode(payload)
                if not isinstance(entry, JournalEntry):
                    raise InvalidJournalError(f"the journal {self._path} was changed while it was in use")
                yield entry

    def unposted(self, round_steps: int, *, ended: bool = False) -> list[tuple[int, int]]:
        """Ranges (first, last) of whole rounds with steps that are not on chain yet.

        Round r is the steps r x round_steps <= step < (r + 1) x round_steps. The round of the newest step counts
        once its last step is there, or when the training has `ended`.
        """
        with self._lock:
            due = list(self._due)
            whole = (self.last + 1) // round_steps
        rounds: dict[int, list[int]] = {}
        for step in due:
            rounds.setdefault(step // round_steps, []).append(step)
        return [(steps[0], steps[-1]) for number, steps in sorted(rounds.items()) if ended or number < whole]

    def results(self, first: int, last: int) -> Iterator[memoryview]:
        """The file of the agreed gradients of first..last, one after the other: a round of them may not fit in memory.

        All trainers that took part in the same steps have the same one.
        """
        return (entry.result for entry in self.entries(first, last))

    def contributions(self, first: int, last: int) -> Iterator[memoryview]:
        """The file of what this member sent in first..last; nothing if it sent nothing."""
        return (entry.contribution for entry in self.entries(first, last) if entry.contribution)

    def segment(
        self, first: int, last: int, *, job: str, peer: str, results: str, contributions: str, checkpoint: str = ""
    ) -> Segment:
        """The document of first..last; `results` and `contributions` are the CIDs of its files."""
        entries = tuple(bare(entry) for entry in self.entries(first, last))
        with self._lock:
            views = tuple(self._views)
        document = _encoder.encode(
            SegmentDocument(1, job, peer, first, last, views, entries, results, contributions, checkpoint)
        )
        return Segment(first, last, document, hashlib.sha256(document).digest())

    def _load(self) -> None:
        damaged: list[int] = []
        for place, payload in recover(self._path):
            if payload is None:
                damaged.append(self.last)
            else:
                self._index(_notes.decode(payload), place)
        if damaged:
            _log.warning(
                "the journal %s is damaged in %d places, the first after step %d: what cannot be read is left out, and "
                "steps in it that were not posted yet will not be paid. Check the disk",
                self._path,
                len(damaged),
                damaged[0],
            )

    def _index(self, note: JournalEntry | JournalView | Posted | Voided, place: int) -> None:
        if isinstance(note, Posted):
            self._release(note.first, note.last)
        elif isinstance(note, JournalView):
            self._views.append(note)
        elif isinstance(note, Voided):
            self._voided.append(note)
            self._views = [] if note.views else self._views
            self._forget(note.first)
        else:
            if note.step <= self.last:
                self._forget(note.step)  # what said that these steps are void was damaged
            self._places[note.step] = place
            if size := memoryview(note.result).nbytes + memoryview(note.contribution).nbytes:
                self._due[note.step] = size


def bare(entry: JournalEntry) -> SegmentEntry:
    """What a segment's document says of an entry."""
    return SegmentEntry(
        entry.step, entry.record, entry.certificate, bool(entry.contribution), entry.pre_digest, entry.post_digest
    )


def read_segment(document: bytes, digest: bytes) -> SegmentDocument:
    """Reads a segment's document fetched from the store; `digest` is what the chain says.

    Checks the hash, the bounds and that the steps rise within first..last; records, signatures and the files are
    the reader's to check.
    """
    if len(document) > MAX_SEGMENT:
        raise InvalidJournalError(f"a segment has {len(document):,} bytes", expected=f"at most {MAX_SEGMENT:,}")
    if hashlib.sha256(document).digest() != digest:
        raise InvalidJournalError("a segment does not hash to the digest on chain", expected=f"sha-256 {digest.hex()}")
    try:
        segment = _segments.decode(document)
    except msgspec.DecodeError as error:
        raise InvalidJournalError(f"a segment cannot be read: {error}") from error
    steps = [entry.step for entry in segment.entries]
    if (
        segment.version != 1
        or len(steps) > MAX_ROUND_STEPS
        or steps != sorted(set(steps))
        or any(not segment.first <= step <= segment.last for step in steps)
        or bool(segment.contributions) != any(entry.sent for entry in segment.entries)
    ):
        raise InvalidJournalError(
            f"a segment of steps {segment.first} to {segment.last} is malformed",
            expected=f"version 1, up to {MAX_ROUND_STEPS} rising steps within its range, a file for what was sent",
        )
    return segment
