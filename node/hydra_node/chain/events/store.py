"""A persistent, reorg-aware cache of a deployment's events.

SQLite stores raw logs, which are decoded on load. The processes on a machine share one file per deployment, and each
resumes where the last one stopped, even after a crash.

To detect reorgs, the store records the hash of an anchor block at least `depth` blocks below the head. The blocks
above the anchor are read again after a reorg, and before the anchor passes them. If the anchor itself is replaced, the
store resyncs from the start.
"""

import json
import math
import sqlite3
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.database import open_database, transaction
from hydra_node.chain.events.index import EventIndex
from hydra_node.chain.events.logs import EventLog, LogRange, LogRecord
from hydra_node.chain.rpc.schema import LOG_FIELDS
from hydra_node.errors import HydraError
from hydra_node.system import filesystem

DEPTH = 64
_REMEMBERED_TIPS = 4
_SCHEMA = """
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS logs (
    block INTEGER NOT NULL, position INTEGER NOT NULL, timestamp INTEGER NOT NULL, raw TEXT NOT NULL,
    PRIMARY KEY (block, position)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS progress (
    only INTEGER PRIMARY KEY CHECK (only = 1), next INTEGER NOT NULL, generation INTEGER NOT NULL,
    anchor INTEGER NOT NULL, anchor_hash TEXT NOT NULL
);
INSERT OR IGNORE INTO progress VALUES (1, {first}, 0, 0, '');
"""


@dataclass(frozen=True, slots=True)
class _Progress:
    """The sync cursor: first unread block, number of full resyncs, and anchor block."""

    next: int
    generation: int
    anchor: int
    anchor_hash: str


class EventStore(EventIndex):
    """All events of a deployment, as of the last `refresh`. Thread-safe; several processes may share the file.

    Args:
        log: Source of logs.
        path: SQLite file, or None for an in-memory store.
        finality: Confirmations after which a block is final. If zero (development chains), a lower head is a rollback
            and removes events; otherwise it is treated as a lagging node.
        depth: Minimum number of recent blocks that stay above the anchor.
        may_lag: Whether a lower head is a lagging node even if `finality` is zero.
    """

    def __init__(
        self, log: EventLog, path: Path | None = None, *, finality: int = 0, depth: int = DEPTH, may_lag: bool = False
    ) -> None:
        super().__init__()
        self._log = log
        self._path = path
        self._finality = finality
        self._may_lag = may_lag or finality > 0
        self._depth = max(depth, finality)
        self._lock = threading.Lock()
        with self._translate_errors():
            schema = _SCHEMA.format(first=log.first)
            self._db = _open_file(path, schema) if path else open_database(None, schema)
        self._loaded: tuple[int, int] | None = None  # the generation, and the last block that no process rewrites
        self._tips: deque[tuple[int, str]] = deque(maxlen=_REMEMBERED_TIPS)  # of past refreshes, newest first
        self._head = -1

    def close(self) -> None:
        """Close the database."""
        with self._lock:
            self._db.close()

    def refresh(self) -> None:
        """Sync to the latest block. Errors of `EventLog.batches` propagate without losing or duplicating events."""
        with self._lock, self._translate_errors():
            tip = self._latest_block()
            if self._tips and tip == self._tips[0]:
                return
            self._head = tip[0]
            if not self._is_same_chain():
                self._reset()
            for batch in self._log.batches(self._first_to_read(), self._head):
                self._replace(batch)
                self._move_anchor(batch.last)
            self._tips.appendleft(tip)

    def _first_to_read(self) -> int:
        progress = self._progress()
        if not progress.anchor_hash:
            return min(progress.next, self._head - self._depth + 1)
        start = progress.anchor + 1
        anchor_stays = self._head < progress.anchor + 2 * self._depth
        # Unchanged blocks are not read again: anybody can fill them, and hosted endpoints serve as few as five at once.
        if anchor_stays:
            start = max(start, self._last_unchanged() + 1)
        return min(progress.next, start, self._head)

    def _last_unchanged(self) -> int:
        """Forget the tips that a reorg has replaced, and return the number of the newest other one, or -1."""
        while self._tips:
            number, block_hash = self._tips[0]
            if self._log.block_hash(number) == block_hash:
                return number
            self._tips.popleft()
        return -1

    def _latest_block(self) -> tuple[int, str]:
        """Return the head's number and hash. A stale reply must not pass for a rollback, which removes events."""
        synced = self._progress().next - 1
        self._log.observe(synced)
        tip = self._log.tip()
        if tip[0] >= synced or self._may_lag:
            return tip
        synced_hash = self._log.block_hash(synced)
        return (synced, synced_hash) if synced_hash else tip

    def _is_same_chain(self) -> bool:
        """Return whether the anchor block is still canonical."""
        progress = self._progress()
        if not progress.anchor_hash:
            return True
        if self._head < progress.anchor:
            return self._may_lag
        return self._log.block_hash(progress.anchor) == progress.anchor_hash

    def _move_anchor(self, reached: int) -> None:
        """Move the anchor to `depth` blocks below `reached` once it is twice that far behind."""
        progress = self._progress()
        if progress.anchor_hash and reached < progress.anchor + 2 * self._depth:
            return
        anchor = max(self._log.first, reached - self._depth)
        anchor_hash = self._log.block_hash(anchor)
        if anchor_hash is not None:
            with transaction(self._db) as db:
                db.execute(
                    "UPDATE progress SET anchor = ?, anchor_hash = ? WHERE anchor < ? OR anchor_hash = ''",
                    (anchor, anchor_hash, anchor),
                )

    def _replace(self, batch: LogRange) -> None:
        """Overwrite the batch's block range, and load it before another process can change it."""
        # On a development chain, blocks beyond the head were rolled back.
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
            self._load(batch.first)

    def _reset(self) -> None:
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
        start = self._log.first
        if self._loaded is not None and self._loaded[0] == progress.generation:
            start = self._loaded[1] + 1
        # A refresh skips the blocks that this process has found unchanged, and those below the anchor. So only if the
        # anchor has moved can another process have handled a reorg that this one has not seen.
        if progress.anchor_hash and self._loaded == (progress.generation, progress.anchor):
            start = max(start, first_read)
        rows = self._db.execute(
            "SELECT raw, timestamp FROM logs WHERE block >= ? ORDER BY block, position", (start,)
        ).fetchall()
        known = {(event.block_hash, event.log_index): event for event in self.all(start)}
        decoded = (self._event(raw, timestamp, known) for raw, timestamp in rows)
        self.replace_from(start, [event for event in decoded if event is not None], self._head - self._finality)
        self._loaded = (progress.generation, progress.anchor if progress.anchor_hash else self._log.first - 1)

    def _event(self, raw: str, timestamp: int, known: dict[tuple[bytes, int], ContractEvent]) -> ContractEvent | None:
        log = json.loads(raw)
        key = bytes.fromhex(log["blockHash"][2:]), int(log["logIndex"], 16)
        return known.get(key) or self._log.event(LogRecord(log, timestamp))

    def _progress(self) -> _Progress:
        row = self._db.execute("SELECT next, generation, anchor, anchor_hash FROM progress").fetchone()
        return _Progress(*row)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.DatabaseError as error:
            raise HydraError(
                f"cannot access the event store {self._path} ({error})",
                remedy="check the disk, or delete the file; it is rebuilt from the chain",
            ) from None


def _open_file(path: Path, schema: str) -> sqlite3.Connection:
    filesystem.private_directory(path.parent)
    try:
        return open_database(path, schema)
    except sqlite3.OperationalError:
        raise
    except sqlite3.DatabaseError:  # the file is corrupt, but it is only a cache
        for suffix in ("", "-wal", "-shm"):
            filesystem.remove(path.with_name(path.name + suffix))
        return open_database(path, schema)


def _row(record: LogRecord) -> tuple[int, int, int, str]:
    log = {name: value for name, value in record.raw.items() if name in LOG_FIELDS}
    return int(log["blockNumber"], 16), int(log["logIndex"], 16), record.timestamp, json.dumps(log)
