"""Query the contracts' events, from which every role derives its view of the chain.

Anybody can add events for the price of gas, and they stay forever. Code that runs at every poll or request must
therefore not walk through them all. It has three queries:

- `find` costs as much as it returns. Use it where a contract or a fee limits the number of matches.
- `latest` is a binary search.
- `fold` reduces events to a state. It continues from a state that it has saved, with only the events that have come
  since.

A reorganization replaces a suffix of the events, and drops the saved states that depend on it. No caller has to undo
anything.

Only the recent events are in memory. A query reads its older matches from the `Archive`, and caches them.
"""

import heapq
import sys
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from typing import Any, cast

from cachetools import LRUCache

from hydra_node.chain.bindings.base import ContractEvent, JobEvent
from hydra_node.chain.events.archive import Archive

SAVED_STATES = 8
"""The number of intermediate results that `EventIndex.fold` caches for each query, to continue from them later.

If a query or a reorganization goes back further than all of them, the result is recomputed from the first event.
"""
_REMEMBERED_EVENTS = 16_384  # in the archive's answers
_FOLDED_AT_ONCE = 512

_Position = tuple[int, int, int]
_START: _Position = (-1, 0, 0)
_END: _Position = (sys.maxsize - 1, 0, 0)
_Table = dict[tuple[Hashable, ...], list[int]]  # ascending offsets of events, by the values of some of their fields


@dataclass(frozen=True, slots=True, eq=False)
class Fold[S]:
    """A rule that reduces contract events to a state, such as a total, which `EventIndex.fold` updates incrementally.

    Define each rule once, as a constant, because the saved states are keyed by its identity.

    Attributes:
        kinds: The events that can change the state.
        initial: The state before the first event.
        advance: Takes a state, one or more events that follow it, and the arguments of `EventIndex.fold`, and returns
            the new state. Threads share states, so it must not change the old one. Nodes poll at different times, so
            its result must not depend on how the events are divided into calls. It may query the index, but only for
            what came `before` one of its events.
    """

    kinds: tuple[type[ContractEvent], ...]
    initial: S
    advance: Callable[..., S]


class EventIndex:
    """A searchable collection of the contracts' events, in chain order. Thread-safe; no query waits for the network."""

    def __init__(self) -> None:
        self._index_lock = threading.RLock()  # reentrant, because a fold may query
        self._archive: Archive | None = None
        self._events: list[ContractEvent] = []  # those after the archive
        self._final_block = -1
        self._changes = 0
        # By kind and field names. The first query that names a set of fields creates its table.
        self._tables: dict[type[ContractEvent], dict[tuple[str, ...], _Table]] = {}
        # By query, and then by the position of the last event that the state includes.
        self._states: dict[Hashable, LRUCache[_Position, Any]] = {}
        self._used: set[Hashable] = set()  # the queries of `_states` that were made since the archive last grew
        self._answers: LRUCache[tuple[object, ...], list[Any]] = LRUCache(_REMEMBERED_EVENTS, _weight)

    @property
    def changes(self) -> int:
        """A counter that grows whenever events are added or removed. Compare two readings to detect new events."""
        return self._changes

    def all(self, first_block: int = 0) -> list[ContractEvent]:
        """Return all contract events from the block `first_block` on. This is for reports, and too slow for a poll."""
        with self._index_lock:
            archived = self._archive.all(first_block) if self._archive else ()
            return [*archived, *self._events[self._offset_of(first_block) :]]

    def find[E: ContractEvent](self, kind: type[E], /, *, final: bool = False, **values: Hashable) -> list[E]:
        """Return the matching events in chain order: `history.find(JobOpened, job_id=3)`.

        Args:
            kind: Class from `chain.bindings.events`.
            final: Whether to return only finalized events.
            **values: Required values of the event's fields.

        Raises:
            TypeError: The event has no such field.
        """
        with self._index_lock:
            end = self._end(None, final)
            recent = self._recent(kind, values, _START, end)
            query = ("find", kind, frozenset(values.items()))
            archived = self._recall(query, lambda archive: list(archive.matching(kind, values, range(sys.maxsize))))
            return cast(list[E], archived[: bisect_left(archived, end, key=ContractEvent.position)] + recent)

    def latest[E: ContractEvent](
        self, kind: type[E], /, *, before: ContractEvent | None = None, final: bool = False, **values: Hashable
    ) -> E | None:
        """Return the most recent event of one `kind` whose fields have these `values`, or None if there is none.

        With `before`, only earlier events count. With `final`, only those in final blocks count.
        """
        with self._index_lock:
            return cast(E | None, self._latest(kind, values, self._end(before, final)))

    def job_ids(self, kind: type[JobEvent], /, **values: Hashable) -> list[int]:
        """Return the job ID of each event of one `kind` whose fields have these `values`, in any order.

        This is faster than `find` for thousands of old events, such as those of a wallet's past jobs.
        """
        with self._index_lock:
            recent = [cast(JobEvent, event).job_id for event in self._recent(kind, values, _START, _END)]
            query = ("jobs", kind, frozenset(values.items()))
            return self._recall(query, lambda archive: archive.job_ids(kind, values)) + recent

    def unpaired[J: JobEvent](self, opening: type[J], closing: type[JobEvent]) -> list[J]:
        """Return the `opening` event of each job that has no `closing` event, in chain order."""
        with self._index_lock:
            archived = self._recall(("unpaired", opening, closing), lambda archive: archive.unpaired(opening, closing))
            candidates = archived + self._recent(opening, {}, _START, _END)
            return [each for each in candidates if not self._matches(closing, {"job_id": each.job_id})]

    def fold[S](
        self,
        rule: Fold[S],
        /,
        *args: Hashable,
        before: ContractEvent | None = None,
        final: bool = False,
        **values: Hashable,
    ) -> S:
        """Reduce the matching events to a state by a `rule`, reusing the state that an earlier call computed.

        The result is shared with other callers, so do not change it.

        Args:
            rule: How events change the state.
            *args: Further arguments of `rule.advance`.
            before: An event at which to stop, without including it.
            final: Whether to include only events in final blocks.
            **values: Required values of fields that all of `rule.kinds` have.

        Raises:
            TypeError: An event has no such field.
        """
        with self._index_lock:
            end = self._end(before, final)
            newest = (self._latest(kind, values, end) for kind in rule.kinds)
            last = max((event.position() for event in newest if event), default=None)
            if last is None:  # nothing is saved, or requests for jobs that do not exist could fill the memory
                return rule.initial

            query = (rule, args, frozenset(values.items()))
            if query not in self._states:
                self._states[query] = LRUCache(SAVED_STATES)
            self._used.add(query)
            saved = self._states[query]
            # Continue from the newest saved state that includes no event beyond the end of this query.
            reached = max((position for position in saved if position <= last), default=_START)
            state: S = saved.get(reached, rule.initial)
            if reached < last:
                streams = [self._stream(kind, values, reached, end) for kind in rule.kinds]
                new = heapq.merge(*streams, key=ContractEvent.position)
                while some := list(islice(new, _FOLDED_AT_ONCE)):
                    state = rule.advance(state, some, *args)
                saved[last] = state
            return state

    def replace_all(self, archive: Archive | None, events: Sequence[ContractEvent], final_block: int) -> None:
        """Atomically replace all events and cached states with an `archive` of old events and the newer `events`.

        `final_block` is the number of the last block that no reorganization can replace.
        """
        with self._index_lock:
            self._states.clear()
            self._begin_after(archive, events, final_block)

    def extend_archive(self, archive: Archive) -> None:
        """Switch to an `archive` on disk that covers more blocks, and drop the events of those blocks from memory.

        The cached results of `fold` that no query has used since the previous switch are dropped too.
        """
        with self._index_lock:
            self._states = {query: saved for query, saved in self._states.items() if query in self._used}
            self._begin_after(archive, self._events[self._offset_of(archive.last_block + 1) :], self._final_block)

    def _begin_after(self, archive: Archive | None, events: Sequence[ContractEvent], final_block: int) -> None:
        self._archive = archive
        self._events = []
        self._tables.clear()
        self._used.clear()
        self._answers.clear()
        self._changes += 1
        self.replace_from(0, events, final_block)

    def replace_from(self, first_block: int, events: Sequence[ContractEvent], final_block: int) -> None:
        """Atomically replace the events from the block `first_block` on with `events`, after new blocks or a reorg.

        `first_block` must lie after the archive. `final_block` is the number of the last block that is final.
        """
        with self._index_lock:
            start = self._offset_of(first_block)
            # A refresh reads recent blocks again, and usually finds the same events. Keeping those keeps the states
            # that were folded from them.
            unchanged = 0
            for old, new in zip(self._events[start:], events, strict=False):
                if old is not new and old != new:
                    break
                unchanged += 1
            if start + unchanged < len(self._events):
                self._truncate(start + unchanged)

            for event in events[unchanged:]:
                for names, table in self._tables_of(type(event)).items():
                    table.setdefault(_key(event, names), []).append(len(self._events))
                self._events.append(event)
                self._changes += 1
            self._final_block = final_block

    def _latest(
        self, kind: type[ContractEvent], values: Mapping[str, Hashable], end: _Position
    ) -> ContractEvent | None:
        offsets = self._matches(kind, values)
        count = bisect_left(offsets, self._offset_at(end))
        if count:
            return self._events[offsets[count - 1]]
        if self._archive and end[0] > self._archive.last_block:
            end = _END  # so that one answer serves all later blocks

        def read(archive: Archive) -> list[ContractEvent]:
            found = archive.matching(kind, values, range(end[0] + 1), newest_first=True)
            return list(islice((event for event in found if event.position() < end), 1))

        return next(iter(self._recall(("latest", kind, frozenset(values.items()), end), read)), None)

    def _stream(
        self, kind: type[ContractEvent], values: Mapping[str, Hashable], after: _Position, end: _Position
    ) -> Iterator[ContractEvent]:
        """Yield the matching events between two positions, without holding all the archived ones in memory."""
        if self._archive:
            archived = self._archive.matching(kind, values, range(after[0], end[0] + 1))
            yield from (event for event in archived if after < event.position() < end)
        yield from self._recent(kind, values, after, end)

    def _recent(
        self, kind: type[ContractEvent], values: Mapping[str, Hashable], after: _Position, end: _Position
    ) -> list[ContractEvent]:
        offsets = self._matches(kind, values)
        if not offsets:
            return []
        start = 0 if after == _START else bisect_right(self._events, after, key=ContractEvent.position)
        chosen = offsets[bisect_left(offsets, start) : bisect_left(offsets, self._offset_at(end))]
        return [self._events[offset] for offset in chosen]

    def _recall(self, query: tuple[object, ...], read: Callable[[Archive], list[Any]]) -> list[Any]:
        """Return the archive's answer to a query, from memory if it was asked recently. Do not change it."""
        if self._archive is None:
            return []
        answer = self._answers.get(query)
        if answer is None:
            answer = self._answers[query] = read(self._archive)
        return answer

    def _truncate(self, length: int) -> None:
        first_removed = self._events[length].position()
        self._changes += 1
        while len(self._events) > length:
            event = self._events.pop()
            for names, table in self._tables_of(type(event)).items():
                table[_key(event, names)].pop()
        for saved in self._states.values():
            for stale in [position for position in saved if position >= first_removed]:
                del saved[stale]

    def _tables_of(self, kind: type[ContractEvent]) -> dict[tuple[str, ...], _Table]:
        return self._tables.setdefault(kind, {(): {}})  # the table of no fields lists every event of the kind

    def _matches(self, kind: type[ContractEvent], values: Mapping[str, Hashable]) -> Sequence[int]:
        names = tuple(sorted(values))
        tables = self._tables_of(kind)
        if names not in tables:
            unknown = values.keys() - set(kind.__struct_fields__)
            if unknown:
                raise TypeError(f"{kind.__name__} has no field {', '.join(sorted(unknown))}")
            table: _Table = {}
            for offset in self._matches(kind, {}):
                table.setdefault(_key(self._events[offset], names), []).append(offset)
            tables[names] = table
        return tables[names].get(tuple(values[name] for name in names), ())

    def _end(self, before: ContractEvent | None, final: bool) -> _Position:
        """Return the position from which a query must leave events out."""
        end = min(_END, (self._final_block + 1, 0, 0)) if final else _END
        return end if before is None else min(end, before.position())

    def _offset_at(self, position: _Position) -> int:
        if position == _END:
            return len(self._events)
        return bisect_left(self._events, position, key=ContractEvent.position)

    def _offset_of(self, block: int) -> int:
        return bisect_left(self._events, block, key=attrgetter("block"))


def _key(event: ContractEvent, names: tuple[str, ...]) -> tuple[Hashable, ...]:
    return tuple(getattr(event, name) for name in names)


def _weight(answer: Sequence[object]) -> int:
    """Return the share of the cache that an answer takes. Even the longest must fit, or every poll would read it."""
    return 1 + min(len(answer), _REMEMBERED_EVENTS // 4)
