"""Keep a persistent local copy of the contracts' events, and follow the chain through reorganizations.

SQLite stores raw logs, which are decoded when they are needed. The processes on a machine share one file for each
deployment, and each resumes where the last one stopped, even after a crash.

To detect reorganizations, the store records the hash of an *anchor* block, which lies at least `depth` blocks below the
latest one. The blocks above the anchor are read again after a reorganization, and before the anchor passes them. If the
anchor itself is replaced, the store reads everything again. The blocks up to the anchor therefore do not change, and
form the `Archive`.
"""

import json
import logging
import math
import sqlite3
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.events import rollbacks
from hydra_node.chain.events.archive import INDEXES, Archive
from hydra_node.chain.events.index import EventIndex
from hydra_node.chain.events.logs import RECENT_BLOCKS, EventLog, LatestBlock, Log, LogRange, LogRecord
from hydra_node.chain.rpc.schema import LOG_FIELDS
from hydra_node.errors import HydraError
from hydra_node.system import filesystem
from hydra_node.system.database import is_corruption, open_database, transaction

DEPTH = 64
MAX_LOADED_EVENTS = 1_000
"""The most events of old blocks, which no reorganization will replace, that the event store keeps in memory.

Once there are more, all of them are dropped from memory, and are read from the SQLite file when needed.
"""
_REMEMBERED_TIPS = 4
_POLLED_DEPTHS = 4  # that the anchor falls behind before a poll spends requests on moving it
_SCHEMA = """
CREATE TABLE IF NOT EXISTS logs (
    block INTEGER NOT NULL, position INTEGER NOT NULL, timestamp INTEGER NOT NULL, raw TEXT NOT NULL,
    PRIMARY KEY (block, position)
);
CREATE TABLE IF NOT EXISTS progress (
    only INTEGER PRIMARY KEY CHECK (only = 1), next INTEGER NOT NULL, generation INTEGER NOT NULL,
    anchor INTEGER NOT NULL, anchor_hash TEXT NOT NULL
);
INSERT OR IGNORE INTO progress VALUES (1, {first}, 0, 0, '');
"""
_DAMAGED = ".damaged"  # the suffix of an empty file that marks the store as damaged

_logger = logging.getLogger(__name__)


class DamagedStoreError(HydraError):
    """The local file that caches the chain's events is damaged. The next refresh or poll rebuilds it from the chain."""


class _Health(Enum):
    SOUND = auto()
    DAMAGED = auto()
    REBUILDING = auto()


@dataclass(frozen=True, slots=True)
class _Progress:
    """The sync cursor: first unread block, number of full resyncs, and anchor block."""

    next: int
    generation: int
    anchor: int
    anchor_hash: str


class EventStore(EventIndex):
    """A local, searchable copy of all events of a network's contracts, as of the last `refresh` or `poll`.

    The class is thread-safe, and several processes may share its file.

    Args:
        log: The source of logs.
        path: The SQLite file, or None to keep all events in memory.
        finality: The number of further blocks after which a block is final. If it is zero, as on development chains, a
            latest block with a lower number means that the chain was rolled back, and removes events. Otherwise it is
            taken for the answer of a lagging node.
        depth: The minimum number of recent blocks that are read again after a reorganization.
        may_lag: Whether a lower latest block means a lagging node even if `finality` is zero.
        is_hosted: Whether the chain is a host's, on which a replaced block means that a backup was restored.

    Attributes:
        latest_block_number: The number of the latest block that was read, or -1.
        now: The chain time at that read, or 0. It is set last, so whoever has read it finds the events up to it.
        rollbacks: The restores of an older backup that this machine has ever noticed, oldest first.
    """

    def __init__(
        self,
        log: EventLog,
        path: Path | None = None,
        *,
        finality: int = 0,
        depth: int = DEPTH,
        may_lag: bool = False,
        is_hosted: bool = False,
    ) -> None:
        super().__init__()
        self._log = log
        self._path = path
        self._finality = finality
        self._may_lag = may_lag or finality > 0
        self.is_hosted = is_hosted
        self._depth = max(depth, finality)
        self._lock = threading.Lock()
        self._health = _Health.SOUND
        with self._translate_errors():
            self._db, self._reader = _open(path, log.first)
        self._loaded: tuple[int, int] | None = None  # the generation, and the last block that no process rewrites
        self._tips: deque[tuple[int, str]] = deque(maxlen=_REMEMBERED_TIPS)  # of past refreshes, newest first
        self._head = -1  # of the refresh that is under way
        self._polled: LatestBlock | None = None
        self.latest_block_number = -1
        self.now = 0
        self.rollbacks: tuple[rollbacks.Rollback, ...] = ()

    def close(self) -> None:
        """Close the SQLite file in which the events are cached."""
        with self._lock, self._index_lock:
            self._db.close()
            if self._reader:
                self._reader.close()

    def refresh(self) -> None:
        """Download the chain's new events up to its latest block, and verify that none is missing. Blocking.

        Errors of `EventLog.batches` propagate without losing or duplicating events.
        """
        self._update(may_skim=False)

    def poll(self) -> None:
        """Download the chain's new events with fewer requests than `refresh`, perhaps missing the newest. Blocking.

        A lagging node can delay the newest events, though the stored ones never have a gap. Whoever risks money on the
        absence of an event must call `refresh`.
        """
        self._update(may_skim=True)

    def _update(self, *, may_skim: bool) -> None:
        with self._lock:
            try:
                self._follow(may_skim=may_skim)
            except DamagedStoreError:
                self._follow(may_skim=may_skim)  # which now begins with a new file

    def _follow(self, *, may_skim: bool) -> None:
        with self._translate_errors():
            if self._health is _Health.DAMAGED:
                self._start_over()
            tip = self._latest_block()
            is_current = may_skim and (tip == self._polled or (self._may_lag and self._skim(tip)))
            if not is_current:
                self._sync(tip)
            self._reach(tip)

    def _start_over(self) -> None:
        """Continue with a new file. Emptying this one would hide events from the other processes that read it."""
        with self._index_lock:
            self._db.close()
            if self._reader:
                self._reader.close()
            self._db, self._reader = _open(self._path, self._log.first, is_damaged=True)
            self._health = _Health.REBUILDING
        self._loaded = self._polled = None
        self._tips.clear()

    def _reach(self, tip: LatestBlock) -> None:
        self._polled = tip
        self.latest_block_number = tip.number
        self.now = tip.timestamp

    def _sync(self, tip: LatestBlock) -> None:
        place = (tip.number, tip.hash)
        if self._tips and self._tips[0] == place:
            return
        self._head = tip.number
        unchanged = self._last_unchanged(tip)
        if self.is_hosted:
            rollbacks.record_if_rolled_back(self._db, self._log.block_hash, unchanged)
            self.rollbacks = rollbacks.read(self._db)
            if any(each.kept_block < 0 for each in self.rollbacks):  # not even the contracts' deployment is left
                raise rollbacks.ChainReplacedError
        # A block that is still canonical vouches for those below it.
        if unchanged < self._progress().anchor and not self._is_same_chain():
            self._reset()
        first = self._first_to_read(unchanged)
        is_empty = first == tip.number and not tip.may_have_logs
        for batch in [LogRange(first, first, [])] if is_empty else self._log.batches(first, tip.number):
            is_catching_up = self._loaded is None and batch.last < tip.number  # most of that ends up in the archive
            self._replace(batch, load_from=None if is_catching_up else batch.first)
            self._move_anchor(batch.last)
        self._tips.appendleft(place)

    def _skim(self, tip: LatestBlock) -> bool:
        """Read the new logs without a witness, which costs a request for each empty block. Return if that has worked.

        The query begins at the block of the last stored log. An answer that repeats that block is on the same fork,
        and its node has all blocks up to the answer's last log. Only the rest is in doubt, so every poll asks for it
        again, until it is as old as the ranges that `EventLog` reads without a witness.
        """
        progress = self._progress()
        if self._polled is None or not progress.anchor_hash or progress.next > tip.number + 1:
            return False
        (last_log,) = self._db.execute("SELECT coalesce(max(block), 0) FROM logs").fetchone()
        first = max(last_log, progress.anchor + 1)
        if first > tip.number:
            return False
        rows = self._db.execute("SELECT raw FROM logs WHERE block = ? ORDER BY position", (first,)).fetchall()
        stored = [_identity(json.loads(raw)) for (raw,) in rows]

        records = self._log.glance(first, tip.number)
        if records is None or _identities(records[: len(stored)]) != stored:
            return False
        if len(records) > len(stored):
            is_reorg = _block_of(records[len(stored)]) < progress.next
            # Two answers must agree, since a node's index can have gaps.
            if is_reorg or _identities(self._log.glance(first, tip.number) or []) != _identities(records):
                return False

        self._head = tip.number
        asked_twice = min(self._polled.number, tip.number - RECENT_BLOCKS)
        reached = max(first - 1, asked_twice, *map(_block_of, records[-1:]))
        if reached >= progress.anchor + _POLLED_DEPTHS * self._depth and not self._is_same_chain():
            return False
        # Another process may have stored the logs before `first`, so all above the anchor are loaded.
        self._replace(LogRange(first, reached, records), load_from=0)
        self._move_anchor(reached, _POLLED_DEPTHS)
        return True

    def _first_to_read(self, unchanged: int) -> int:
        progress = self._progress()
        if not progress.anchor_hash:
            return min(progress.next, self._head - self._depth + 1)
        start = progress.anchor + 1
        anchor_stays = self._head < progress.anchor + 2 * self._depth
        # Unchanged blocks are not read again: anybody can fill them, and hosted endpoints serve as few as five at once.
        if anchor_stays:
            start = max(start, unchanged + 1)
        return min(progress.next, start, self._head)

    def _last_unchanged(self, tip: LatestBlock) -> int:
        """Forget the tips that a reorg has replaced, and return the number of the newest other one, or -1."""
        while self._tips:
            number, block_hash = self._tips[0]
            if tip.parent == block_hash or self._log.block_hash(number) == block_hash:
                return number
            self._tips.popleft()
        return -1

    def _latest_block(self) -> LatestBlock:
        """Return the latest block. A stale reply must not pass for a rollback, which removes events."""
        synced = self._progress().next - 1
        self._log.observe(synced)
        tip = self._log.tip()
        if tip.number >= synced or self._may_lag:
            return tip
        synced_hash = self._log.block_hash(synced)
        return LatestBlock(synced, synced_hash, max(self.now, tip.timestamp)) if synced_hash else tip

    def _is_same_chain(self) -> bool:
        """Return whether the anchor block is still canonical."""
        progress = self._progress()
        if not progress.anchor_hash:
            return True
        if self._head < progress.anchor:
            return self._may_lag
        return self._log.block_hash(progress.anchor) == progress.anchor_hash

    def _move_anchor(self, reached: int, depths: int = 2) -> None:
        """Move the anchor to `depth` blocks below `reached` once it is `depths` times that far behind."""
        progress = self._progress()
        if progress.anchor_hash and reached < progress.anchor + depths * self._depth:
            return
        anchor = max(self._log.first, reached - self._depth)
        anchor_hash = self._log.block_hash(anchor)
        if anchor_hash is not None:
            with transaction(self._db) as db:
                db.execute(
                    "UPDATE progress SET anchor = ?, anchor_hash = ? WHERE anchor < ? OR anchor_hash = ''",
                    (anchor, anchor_hash, anchor),
                )

    def _replace(self, batch: LogRange, load_from: int | None) -> None:
        """Overwrite the batch's block range, and load the blocks `load_from` on before another process changes them."""
        # On a development chain, stored blocks beyond the latest one were rolled back.
        to_the_end = not self._may_lag and batch.last == self._head
        bounds = (batch.first, math.inf if to_the_end else batch.last)
        rows = [_row(record) for record in batch.records]
        with transaction(self._db) as db:
            stored = db.execute("SELECT * FROM logs WHERE block BETWEEN ? AND ? ORDER BY block, position", bounds)
            if stored.fetchall() != rows:
                db.execute("DELETE FROM logs WHERE block BETWEEN ? AND ?", bounds)
                db.executemany("INSERT INTO logs VALUES (?, ?, ?, ?)", rows)
            known = self._progress().next
            reached = batch.last + 1 if to_the_end else max(known, batch.last + 1)
            if reached != known:
                db.execute("UPDATE progress SET next = ?", (reached,))
            if load_from is not None:
                self._load(load_from)

    def _reset(self) -> None:
        self._tips.clear()
        with transaction(self._db) as db:
            db.execute("DELETE FROM logs")
            db.execute(
                "UPDATE progress SET next = ?, generation = generation + 1, anchor = 0, anchor_hash = ''",
                (self._log.first,),
            )

    def _load(self, first_read: int) -> None:
        """Load the rows that may have changed, given the first block that was just read from the chain."""
        progress = self._progress()
        self._log.observe(progress.next - 1)
        fixed = progress.anchor if progress.anchor_hash else self._log.first - 1
        final_block = self._head - self._finality
        if self._loaded is None or self._loaded[0] != progress.generation:
            archive = Archive(fixed, self._reading, self._log.event) if self._reader else None
            start = fixed + 1 if archive else self._log.first
            recent = self._decode_from(start, ())
            with self._index_lock:
                self.replace_all(archive, recent, final_block)
                if self._health is _Health.REBUILDING:
                    self._health = _Health.SOUND
        else:
            start = self._loaded[1] + 1
            # A refresh skips the blocks that this process has found unchanged, and those below the anchor. So only if
            # the anchor has moved can another process have handled a reorg that this one has not seen.
            if progress.anchor_hash and self._loaded[1] == progress.anchor:
                start = max(start, first_read)
            self.replace_from(start, self._decode_from(start, self.all(start)), final_block)
            if self._archive and self._offset_of(fixed + 1) > MAX_LOADED_EVENTS:
                self.extend_archive(replace(self._archive, last_block=fixed))
        self._loaded = (progress.generation, fixed)

    def _decode_from(self, start: int, loaded: Iterable[ContractEvent]) -> list[ContractEvent]:
        query = "SELECT raw, timestamp FROM logs WHERE block >= ? ORDER BY block, position"
        rows = self._db.execute(query, (start,)).fetchall()
        known = {(event.block_hash, event.log_index): event for event in loaded}
        return list(filter(None, (self._event(raw, timestamp, known) for raw, timestamp in rows)))

    @contextmanager
    def _reading(self) -> Iterator[sqlite3.Connection]:
        if self._health is not _Health.SOUND or self._reader is None:  # a partial answer could cost money
            raise DamagedStoreError(f"the event store {self._path} is damaged, and is being read from the chain again")
        with self._translate_errors():
            yield self._reader

    def _event(self, raw: str, timestamp: int, known: dict[tuple[bytes, int], ContractEvent]) -> ContractEvent | None:
        log = json.loads(raw)
        return known.get(_identity(log)) or self._log.event(LogRecord(log, timestamp))

    def _progress(self) -> _Progress:
        row = self._db.execute("SELECT next, generation, anchor, anchor_hash FROM progress").fetchone()
        return _Progress(*row)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.DatabaseError, json.JSONDecodeError) as error:
            if self._path is not None and _shows_damage(error):
                self._health = _Health.DAMAGED
                with suppress(OSError):  # for the next process, since a command ends before it refreshes again
                    self._path.with_suffix(_DAMAGED).touch()
                raise DamagedStoreError(
                    f"the event store {self._path} is damaged", remedy="try again; it is rebuilt from the chain"
                ) from error
            raise HydraError(
                f"cannot access the event store {self._path} ({error})",
                remedy="free some space, or check the disk and the directory's permissions",
            ) from None


def _shows_damage(error: Exception) -> bool:
    # SQLite has no checksums, so damage within a value shows only when that is decoded.
    return is_corruption(error) or isinstance(error, json.JSONDecodeError) or "malformed JSON" in str(error)


def _open(
    path: Path | None, first: int, *, is_damaged: bool = False
) -> tuple[sqlite3.Connection, sqlite3.Connection | None]:
    """Return a connection, and another for queries, since the first may wait for another process."""
    connect = partial(
        open_database, migrations=[_SCHEMA.format(first=first) + INDEXES + rollbacks.SCHEMA], is_cache=True
    )
    if path is None:
        return connect(None), None
    filesystem.private_directory(path.parent)
    marker = path.with_suffix(_DAMAGED)
    if not is_damaged and not marker.exists():
        try:
            return connect(path), connect(path)
        except sqlite3.DatabaseError as error:
            if not _shows_damage(error):
                raise
    _logger.warning("the event store %s is damaged; reading the network's history again", path)
    if not all(filesystem.discard(path.with_name(path.name + suffix)) for suffix in ("", "-wal", "-shm")):
        return connect(None), None  # on Windows, until no other process has it open
    filesystem.remove(marker)
    return connect(path), connect(path)


def _identity(log: Log) -> tuple[bytes, int]:
    return bytes.fromhex(log["blockHash"][2:]), int(log["logIndex"], 16)


def _identities(records: Iterable[LogRecord]) -> list[tuple[bytes, int]]:
    return [_identity(record.raw) for record in records]


def _block_of(record: LogRecord) -> int:
    return int(record.raw["blockNumber"], 16)


def _to_text(log: Log) -> str:
    """Return a log as JSON, with its hex digits in lowercase, in which the archive searches for them."""
    topics = [topic.lower() for topic in log["topics"]]
    return json.dumps({**log, "topics": topics, "data": log["data"].lower()}, sort_keys=True)


def _row(record: LogRecord) -> tuple[int, int, int, str]:
    log = {name: value for name, value in record.raw.items() if name in LOG_FIELDS}
    return int(log["blockNumber"], 16), int(log["logIndex"], 16), record.timestamp, _to_text(log)
