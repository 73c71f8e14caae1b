"""A round's inputs: the segment documents and vector files that it may use, and their bits in an availability report.

Bits are assigned from on-chain data and the previous result alone: first the retained files, then a fixed range for
each post. So a report also covers the files of a document that its sender never saw.
"""

import hashlib
import logging
import math
import zlib
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from hydra_node.collective.errors import CollectiveError
from hydra_node.collective.protocol import record
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.collective.tensor.vectors import DTYPE, Vector
from hydra_node.curves import StepMetrics
from hydra_node.training.config.spec import MAX_SEGMENT_STEPS, TrainingSpec, vector_format
from hydra_node.training.journal import journal
from hydra_node.training.journal.payroll import Payroll
from hydra_validator.audit.carryover import Carryover, Source
from hydra_validator.audit.certified_log import Records, epoch_of
from hydra_validator.audit.rounds import Facts, Post
from hydra_validator.committee.judge import MAX_REPORT_BYTES

REPORT_BITS = 8 * (MAX_REPORT_BYTES - 64)  # zlib expands incompressible data by a few bytes
DOCUMENT_BUDGET = journal.MAX_SEGMENT  # bytes per trainer and round; further posts wait for the next round
ROUND_BUDGET = 8 * DOCUMENT_BUDGET  # bytes of all trainers' documents
_WAVE = 32  # documents that are requested at once
_log = logging.getLogger(__name__)


class File(NamedTuple):
    """A file of at most `limit` bytes that `peer` must provide for its post number `post`, or -1 if carried over."""

    peer: str
    post: int
    cid: str
    limit: int


Fetch = Callable[[Mapping[File, int]], Collection[File]]
"""Stores files, given with their report bits, and returns those that count as available. Blocking."""


class Store(Protocol):
    """Blocking access to fetched files."""

    def read(self, cid: str) -> bytes: ...
    def offsets(self, cid: str) -> Mapping[bytes, int]: ...
    def vector(self, cid: str, digest: bytes) -> Vector: ...


class PostedStep(NamedTuple):
    """An entry of a segment: its record, the state digest that its author claims, its files and its certificate."""

    record: StepRecord
    state: bytes
    result: Source
    contribution: Source | None
    certificate: Certificate
    metrics: StepMetrics


class Segment(NamedTuple):
    """A post's entries by record digest, unconfirmed claims, views and payroll. An invalid document has none."""

    post: Post
    entries: dict[bytes, PostedStep]
    unconfirmed: tuple[journal.UnconfirmedClaim, ...] = ()
    views: tuple[Entry, ...] = ()
    payroll: Payroll | None = None

    def continues(self, tip: bytes) -> bool:
        """Return whether the segment holds every step from the record with digest `tip` to its own last one."""
        parents = {record.digest(view.record): view.record.previous_digest for view in self.views}
        for digest, entry in self.entries.items():
            parent = entry.record.previous_digest
            while parent in parents:
                parent = parents[parent]
            if parent != tip:
                return False
            tip = digest
        return True


class Evidence:
    """Reads the unprocessed posts of a round. Each trainer's are read in order, up to the first unavailable one.

    Attributes:
        segments: The documents that were read, in chain order.
        unread: The other unprocessed posts.
        displaced: Trainers whose next post was not read only because the round's budgets were spent.
        missing: The needed files that are unavailable.
    """

    def __init__(self, spec: TrainingSpec, facts: Facts, carry: Carryover, store: Store, fetch: Fetch) -> None:
        self.store = store
        self.records = Records(facts.wallets, spec.steps)
        self.missing: set[File] = set()
        self._job_id = facts.job_id
        self._fetch = fetch
        self._width, self._parameter_bytes = vector_format(spec).width, DTYPE.itemsize * spec.parameters
        self._per_file = journal.vectors_per_file(self._width)
        self._files: dict[Source, tuple[File, int]] = {}
        self._available: set[File] = set()
        self._over_budget: set[str] = set()
        retained = carry.retained[: REPORT_BITS // 2]
        self._register(retained, -1, 0)
        processed = {peer: account.posts for peer, account in carry.accounts.items()}
        posts = [post for post in facts.posts if post.index >= processed.get(post.peer, 0)]
        read = self._read(self._allocate(posts, facts, facts.view.union(processed), len(retained)))
        self.segments = [read[post] for post in posts if post in read]
        self.unread = [post for post in posts if post not in read]
        following = {post.peer: post for post in reversed(self.unread)}.values()
        self.displaced = {post.peer for post in following if _document(post) not in self.missing} - self._over_budget
        for segment in sorted(self.segments, key=lambda each: facts.attested.get(each.post.number, math.inf)):
            for entry in segment.entries.values():
                if facts.is_timely(segment.post, epoch_of(entry.record)):
                    self.records.mark_timely(entry.record, facts.attested.get(segment.post.number))

    def fetch(self, sources: Iterable[Source]) -> None:
        """Fetch vector files concurrently."""
        self._request(dict(self._files[source] for source in sources if source in self._files))

    def is_available(self, source: Source) -> bool:
        """Return whether a file was fetched and counts as available."""
        return source in self._files and self._files[source][0] in self._available

    def has(self, source: Source, digest: bytes) -> bool:
        """Return whether a file is available and contains the vector with `digest`."""
        return self.is_available(source) and digest in self.store.offsets(source.cid)

    def _request(self, files: Mapping[File, int]) -> None:
        self._available.update(self._fetch(files))
        self.missing |= files.keys() - self._available

    def _file_count(self, post: Post) -> int:
        return math.ceil(min(len(post.steps), MAX_SEGMENT_STEPS) / self._per_file)

    def _allocate(self, posts: Sequence[Post], facts: Facts, members: Collection[str], start: int) -> dict[Post, int]:
        """Return the first bit of each post that fits into a report, in order of priority.

        Attested posts and their predecessors come first, so that later posts can never displace them. Then members
        come first, in equal shares.
        """
        attested, earliest = dict[Post, float](), dict[str, float]()
        for post in reversed(posts):
            own = facts.attested.get(post.number, math.inf)
            attested[post] = earliest[post.peer] = min(own, earliest.get(post.peer, math.inf))
        used, queue, bits = Counter[str](), [], {}
        for order, post in enumerate(posts):
            size = 1 + 2 * self._file_count(post) + journal.MAX_UNCONFIRMED
            used[post.peer] += size
            queue.append((attested[post], post.peer not in members, used[post.peer], order, size, post))
        for *_, size, post in sorted(queue):
            if start + size > REPORT_BITS:
                break
            bits[post], start = start, start + size
        return bits

    def _read(self, bits: Mapping[Post, int]) -> dict[Post, Segment]:
        queue, stopped = deque(bits), set[str]()
        read, spent, total = {}, Counter[str](), 0
        while queue and total < ROUND_BUDGET:
            wave: dict[str, Post] = {}
            while queue and queue[0].peer not in wave and len(wave) < _WAVE:
                if (post := queue.popleft()).peer not in stopped and spent[post.peer] < DOCUMENT_BUDGET:
                    wave[post.peer] = post
            self._request({_document(post): bits[post] for post in wave.values()})
            for post in wave.values():
                if _document(post) not in self._available or total >= ROUND_BUDGET:
                    stopped.add(post.peer)
                    continue
                data = self.store.read(post.cid)
                spent[post.peer], total = spent[post.peer] + len(data), total + len(data)
                try:
                    read[post] = self._parse(post, bits[post], journal.read_segment(data, post.digest))
                except (journal.InvalidJournalError, CollectiveError, UnicodeDecodeError, RecursionError) as error:
                    _log.info("ignoring post %d of %s: %s", post.index, post.peer, error)
                    read[post] = Segment(post, {})
        self._over_budget = {peer for peer, size in spent.items() if size >= DOCUMENT_BUDGET}
        return read

    def _parse(self, post: Post, bit: int, document: journal.SegmentDocument) -> Segment:
        posted = (post.peer, str(self._job_id), post.steps[0], post.steps[-1])
        if (document.peer, document.job, document.first, document.last) != posted:
            raise journal.InvalidJournalError("the segment belongs to another trainer, job or range of steps")
        files = self._file_count(post)
        results, contributions = document.results[:files], document.contributions[:files]
        cids = (*results, *contributions, *(claim.cid for claim in document.unconfirmed))
        self._register([Source(post.peer, cid) for cid in cids], post.index, bit + 1)
        views = tuple(self.records.add(view.record, view.certificate) for view in document.views)

        def source(cids: tuple[str, ...], index: int) -> Source:
            return Source(post.peer, cids[index // self._per_file] if index < len(cids) * self._per_file else "")

        entries, sent = {}, 0
        for index, entry in enumerate(document.entries):
            certified = self.records.add(entry.record, entry.certificate)
            if not isinstance(made := certified.record, StepRecord) or made.step != entry.step:
                raise journal.InvalidJournalError(f"the entry of step {entry.step} holds another record")
            own, digest = source(contributions, sent) if entry.sent else None, hashlib.sha256(entry.record).digest()
            entries[digest] = PostedStep(
                made, entry.pre_digest, source(results, index), own, certified.certificate, entry.metrics
            )
            sent += entry.sent
        return Segment(post, entries, document.unconfirmed, views, document.payroll)

    def _register(self, sources: Iterable[Source], post: int, start: int) -> None:
        for bit, source in enumerate(sources, start):
            limit = self._per_file * self._width if source.peer else self._parameter_bytes
            self._files.setdefault(source, (File(source.peer, post, source.cid, limit), bit))


def encode_report(bits: Iterable[int]) -> bytes:
    """Return the availability report of a voter that holds the files with these bits, and no others."""
    bitmap = bytearray(REPORT_BITS // 8)
    for bit in bits:
        bitmap[bit // 8] |= 1 << bit % 8
    return zlib.compress(bitmap.rstrip(b"\0"))


def decode_report(report: bytes) -> int | None:
    """Return a report's bitmap, or None if it is malformed."""
    stream = zlib.decompressobj()
    try:
        bitmap = stream.decompress(report, MAX_REPORT_BYTES)
    except zlib.error:
        return None
    return int.from_bytes(bitmap, "little") if stream.eof else None


def add_vetoes(report: bytes, trainers: Iterable[str], vetoed: Collection[str]) -> bytes:
    """Append a bitmap of the `vetoed` among the job's `trainers` to a report, if it fits."""
    bits = (bit for bit, peer in enumerate(sorted(trainers)[:REPORT_BITS]) if peer in vetoed)
    return extended if len(extended := report + encode_report(bits)) <= MAX_REPORT_BYTES else report


def decode_vetoes(report: bytes) -> int | None:
    """Return the bitmap of `add_vetoes`, or None if it is missing or malformed."""
    stream = zlib.decompressobj()
    try:
        stream.decompress(report, MAX_REPORT_BYTES)
    except zlib.error:
        return None
    return decode_report(stream.unused_data)


def _document(post: Post) -> File:
    return File(post.peer, post.index, post.cid, journal.MAX_SEGMENT)
