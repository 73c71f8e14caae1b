"""Notice that a host has restored an older backup, by comparing the stored events with its chain.

A hosted chain has no reorgs. So if a block in which this machine has stored an event is no longer on the chain, the
host has gone back to an earlier state. The host does not have to say so, and a folder that was copied back by hand
is noticed as well. A network that has merely moved to another machine has lost no block, and nothing happens.

The new chain uses the numbers of the lost jobs and submissions again. Each rollback is therefore recorded for good, in
the event store's file, where every process of this machine finds it.
"""

import sqlite3
import time
from bisect import bisect_left
from collections.abc import Callable
from typing import NamedTuple

from hydra_node.errors import HydraError
from hydra_node.system.database import transaction

SCHEMA = "CREATE TABLE IF NOT EXISTS rollbacks (lost_hash TEXT PRIMARY KEY, kept_block INTEGER, noticed_at REAL);"


class Rollback(NamedTuple):
    """A record that the network's host has restored an older backup, and so undone the blocks after that backup.

    Attributes:
        lost_hash: The hash of the first lost block that had an event. It identifies the rollback.
        kept_block: The number of the last block with an event that is on both chains, or -1.
        noticed_at: When this machine noticed the rollback, in Unix seconds of its own clock.
    """

    lost_hash: str
    kept_block: int
    noticed_at: float


class HostRestoredError(HydraError):
    """The network's host restored an older backup while an operation was under way, which must begin again."""

    def __init__(self) -> None:
        super().__init__(
            "the host has restored an older backup, which has undone all that happened after that backup",
            remedy="see what is left with: hydra-node job list; then repeat the command",
        )


class ChainReplacedError(HostRestoredError):
    """The network's host has begun a new chain. Beginning again takes a new connection, to the new contracts."""

    def __init__(self) -> None:
        what = "the host has replaced its chain, which has ended the jobs that were running"
        HydraError.__init__(self, what, remedy="repeat the command or, in Python, make a new Client")


def record_if_rolled_back(db: sqlite3.Connection, hash_of: Callable[[int], str | None], verified_block: int) -> None:
    """Record that the host has restored a backup, if the chain no longer has the block of the latest stored event.

    This must be called before that event is replaced in the store.

    Args:
        db: The event store's database.
        hash_of: Returns the hash of the chain's block with a number, or None if there is no such block.
        verified_block: A block that is known to be still on the chain, or -1. Earlier events need no request.
    """
    query = "SELECT DISTINCT block, json_extract(raw, '$.blockHash') FROM logs WHERE block > ? ORDER BY block"

    def is_lost(stored: tuple[int, str]) -> bool:
        number, block_hash = stored
        return hash_of(number) != block_hash

    latest = db.execute(f"{query} DESC LIMIT 1", (verified_block,)).fetchone()
    if latest is None or not is_lost(latest):
        return
    blocks = [(-1, ""), *db.execute(query, (-1,))]
    first_lost = bisect_left(blocks, True, lo=1, key=is_lost)
    if first_lost < len(blocks):  # otherwise, another process has just recorded it and replaced the events
        rollback = Rollback(blocks[first_lost][1], blocks[first_lost - 1][0], time.time())
        with transaction(db):
            db.execute("INSERT OR IGNORE INTO rollbacks VALUES (?, ?, ?)", rollback)


def read(db: sqlite3.Connection) -> tuple[Rollback, ...]:
    """Return every restore of an older backup by the host that the event store `db` has recorded, oldest first."""
    return tuple(Rollback(*row) for row in db.execute("SELECT * FROM rollbacks ORDER BY rowid"))
