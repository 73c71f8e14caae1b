"""Query the old events, which no reorganization will replace, directly in the event store's SQLite file.

A network's past has hundreds of thousands of events, of which a node needs a few hundred. SQLite indexes the topics of
the raw logs, so a query decodes only its own matches. Neither the time to start nor the memory depends on the rest.
"""

import json
import sqlite3
import sys
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, cast

from hydra_node.chain.bindings.base import ContractEvent, JobEvent
from hydra_node.chain.events.layouts import layout_of
from hydra_node.chain.events.logs import LogRecord

_PAGE_ROWS = 256
# The indexes hold only the end of each topic. A decoded event is compared in full, so a collision costs only time.
_KEY_DIGITS = 16
_SELECTIVE_TOPICS = ("submission_id", "invitation", "contributor", "job_id")
"""The topics whose index a query prefers, those with the fewest logs first.

A campaign has thousands of events, but still fewer than a validator's wallet. A role is shared by half of the wallets.
"""


def _key(topic: int, table: str = "") -> str:
    return f"substr(json_extract({table}raw, '$.topics[{topic}]'), -{_KEY_DIGITS})"


INDEXES = f"""
CREATE INDEX IF NOT EXISTS by_topic_0 ON logs ({_key(0)}, block, position);
CREATE INDEX IF NOT EXISTS by_topic_1 ON logs ({_key(0)}, {_key(1)}, block, position);
CREATE INDEX IF NOT EXISTS by_topic_2 ON logs ({_key(0)}, {_key(2)}, block, position) WHERE {_key(2)} IS NOT NULL;
CREATE INDEX IF NOT EXISTS by_topic_3 ON logs ({_key(0)}, {_key(3)}, block, position) WHERE {_key(3)} IS NOT NULL;
"""
"""The script that creates the indexes of the table `logs`."""


@dataclass(frozen=True, slots=True)
class _Filter:
    """The SQL that selects some logs: an `INDEXED BY` clause or nothing, a condition, and the condition's values."""

    index: str = ""
    condition: str = "1"
    values: tuple[object, ...] = ()


@dataclass(frozen=True, slots=True)
class Archive:
    """Reads old contract events from the event store's SQLite file on demand, so that they need not be kept in memory.

    Attributes:
        last_block: The last block whose events are read from the file. Later events are in memory.
        reading: Returns a context manager that lends a connection to the file.
        decode: Returns a raw log's event, or None if Hydra has no class for that event.
    """

    last_block: int
    reading: Callable[[], AbstractContextManager[sqlite3.Connection]]
    decode: Callable[[LogRecord], ContractEvent | None]

    def all(self, first_block: int) -> Iterator[ContractEvent]:
        """Yield all archived events from the block `first_block` on, in chain order."""
        return self._read(_Filter(), first_block, self.last_block)

    def matching(
        self, kind: type[ContractEvent], values: Mapping[str, Hashable], blocks: range, *, newest_first: bool = False
    ) -> Iterator[ContractEvent]:
        """Yield the archived events of one `kind` in a range of `blocks` whose fields have these `values`.

        They come in chain order, or in its reverse with `newest_first`.
        """
        last = min(blocks.stop - 1, self.last_block)
        if blocks.start > last:
            return
        for event in self._read(_filter_for(kind, values), blocks.start, last, newest_first=newest_first):
            if type(event) is kind and all(getattr(event, name) == value for name, value in values.items()):
                yield event

    def job_ids(self, kind: type[JobEvent], values: Mapping[str, Hashable]) -> list[int]:
        """Return the job ID of each archived event of one `kind` whose fields have these `values`.

        If all of those fields are indexed, no event is decoded.
        """
        layout = layout_of(kind)
        if not values.keys() <= layout.topics.keys():
            return [cast(JobEvent, event).job_id for event in self.matching(kind, values, range(sys.maxsize))]
        chosen = _filter_for(kind, values)
        query = f"SELECT json_extract(raw, '$.topics') FROM logs {chosen.index} WHERE {chosen.condition} AND block <= ?"  # noqa: S608
        wanted = {name: f"0x{layout.word_of(name, value)}" for name, value in values.items()}
        with self.reading() as db:
            rows = db.execute(query, (*chosen.values, self.last_block))
            logs = (dict(zip(layout.topics, json.loads(topics)[1:], strict=False)) for (topics,) in rows)
            return [int(log["job_id"], 16) for log in logs if wanted.items() <= log.items()]

    def unpaired(self, opening: type[ContractEvent], closing: type[ContractEvent]) -> list[ContractEvent]:
        """Return the archived `opening` events that no `closing` event matches, such as those of running jobs.

        Two events match if their first indexed field, such as a job's ID, is equal.
        """
        # The unary plus keeps SQLite from using the outer table's index for the inner comparison.
        condition = f"""{_key(0)} = ? AND NOT EXISTS (
            SELECT 1 FROM logs AS later INDEXED BY by_topic_1
            WHERE {_key(0, "later.")} = ? AND {_key(1, "later.")} = +{_key(1, "logs.")} AND +later.block <= ?
        )"""  # noqa: S608  it has no outside text
        values = (_signature_key(opening), _signature_key(closing), self.last_block)
        return list(self._read(_Filter("INDEXED BY by_topic_0", condition, values), 0, self.last_block))

    def _read(self, chosen: _Filter, first: int, last: int, *, newest_first: bool = False) -> Iterator[ContractEvent]:
        """Yield events page by page. No cursor stays open between pages, since the caller may query meanwhile."""
        if newest_first:
            rest, order = "(block, position) < (?, ?) AND block >= ?", "block DESC, position DESC"
            place, limit = (last, sys.maxsize), first
        else:
            rest, order = "(block, position) > (?, ?) AND block <= ?", "block, position"
            place, limit = (first, -1), last
        query = f"SELECT * FROM logs {chosen.index} WHERE {chosen.condition} AND {rest} ORDER BY {order} LIMIT ?"  # noqa: S608
        count = 1  # most callers want only the first
        while True:
            with self.reading() as db:
                rows: Sequence[Any] = db.execute(query, (*chosen.values, *place, limit, count)).fetchall()
                records = [LogRecord(json.loads(raw), timestamp) for _, _, timestamp, raw in rows]
            for record in records:
                if event := self.decode(record):
                    yield event
            if len(rows) < count:
                return
            place = rows[-1][:2]
            count = _PAGE_ROWS


def _signature_key(kind: type[ContractEvent]) -> str:
    return layout_of(kind).signature.hex()[-_KEY_DIGITS:]


def _filter_for(kind: type[ContractEvent], values: Mapping[str, Hashable]) -> _Filter:
    """Return a filter that passes all logs with these values, and few others."""
    layout = layout_of(kind)
    words = {name: word for name, value in values.items() if (word := layout.word_of(name, value))}
    conditions = {f"{_key(0)} = ?": _signature_key(kind)}
    topic = 0
    usable = words.keys() & layout.topics.keys() - {"role"}
    indexed = [name for name in (*_SELECTIVE_TOPICS, *usable) if name in usable]
    if indexed:
        topic = 1 + list(layout.topics).index(indexed[0])
        conditions[f"{_key(topic)} = ?"] = words.pop(indexed[0])[-_KEY_DIGITS:]
    # Searching the text spares the decoding of logs that cannot match.
    condition = " AND ".join([*conditions, *["instr(raw, ?)"] * len(words)])
    return _Filter(f"INDEXED BY by_topic_{topic}", condition, (*conditions.values(), *words.values()))
