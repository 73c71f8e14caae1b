"""Events in memory, and the queries from which every role derives its view of the chain.

Anybody can add events for gas alone, and they stay for ever. Code that runs at every poll or request must therefore
not walk through them. It has three queries:

- `find` costs as much as it returns. Use it where a contract or a fee limits the number of matches.
- `latest` is a binary search.
- `fold` continues from a state that it has saved, with only the events that have come since.

A reorg replaces a suffix of the events, and drops the saved states that depend on it. No caller has to undo anything.
"""

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any, Generic, TypeVar, cast

from cachetools import LRUCache

from hydra_node.chain.bindings.base import ContractEvent, E

SAVED_STATES = 8
"""The states kept of each fold. A query or a reorg that reaches behind all of them folds from the start."""

S = TypeVar("S")
_Table = dict[tuple[Hashable, ...], list[int]]  # ascending offsets of events, by the values of some of their fields


@dataclass(frozen=True, slots=True, eq=False)
class Fold(Generic[S]):
    """A rule that derives state from events. Define it once, as a constant: its identity names the saved states.

    Attributes:
        kinds: The events that can change the state.
        initial: The state before the first event.
        advance: Takes a state, one or more events that follow it, and the arguments of `EventIndex.fold`, and returns
            the new state. Threads share states, so it must not change the old one. Nodes poll at different times, so
            its result must not depend on how the events are divided into calls. It may query the index, but only
            for what came `before` one of its events.
    """

    kinds: tuple[type[ContractEvent], ...]
    initial: S
    advance: Callable[..., S]


class EventIndex:
    """A deployment's events in chain order. Thread-safe, and no query waits for the network or the disk."""

    def __init__(self) -> None:
        self._index_lock = threading.RLock()  # reentrant, because a fold may query
        self._events: list[ContractEvent] = []
        self._final_block = -1
        # By kind and field names. The first query that names a set of fields creates its table.
        self._tables: dict[type[ContractEvent], dict[tuple[str, ...], _Table]] = {}
        # By query, and then by the offset of the last event that the state includes.
        self._states: dict[Hashable, LRUCache[int, Any]] = {}

    @property
    def count(self) -> int:
        """The number of events."""
        with self._index_lock:
            return len(self._events)

    def all(self, first_block: int = 0) -> list[ContractEvent]:
        """Return all events from a block on. This is for reports, and too slow for a poll."""
        with self._index_lock:
            return self._events[self._offset_of(first_block) :]

    def find(self, kind: type[E], /, *, final: bool = False, **values: Hashable) -> list[E]:
        """Return the matching events in chain order: `history.find(JobOpened, job_id=3)`.

        Args:
            kind: Class from `chain.bindings.events`.
            final: Whether to return only finalized events.
            **values: Required values of the event's fields.

        Raises:
            TypeError: The event has no such field.
        """
        with self._index_lock:
            offsets = _between(self._matches(kind, values), 0, self._end(None, final))
            return cast(list[E], [self._events[offset] for offset in offsets])

    def latest(
        self, kind: type[E], /, *, before: ContractEvent | None = None, final: bool = False, **values: Hashable
    ) -> E | None:
        """Return the last event that `find` would, or the last one `before` another event. None if there is none."""
        with self._index_lock:
            offset = _last_below(self._matches(kind, values), self._end(before, final))
            return None if offset < 0 else cast(E, self._events[offset])

    def first_after(self, time: float) -> ContractEvent | None:
        """Return the first event later than a chain time in seconds, if any. As `before`, it selects that time."""
        with self._index_lock:
            offset = bisect_right(self._events, time, key=attrgetter("timestamp"))
            return self._events[offset] if offset < len(self._events) else None

    def fold(
        self,
        rule: Fold[S],
        /,
        *args: Hashable,
        before: ContractEvent | None = None,
        final: bool = False,
        **values: Hashable,
    ) -> S:
        """Return the state after the matching events. It is shared with other callers, so do not change it.

        Args:
            rule: How events change the state.
            *args: Further arguments of `rule.advance`.
            before: An event at which to stop, without including it.
            final: Whether to include only finalized events.
            **values: Required values of fields that all of `rule.kinds` have.

        Raises:
            TypeError: An event has no such field.
        """
        with self._index_lock:
            matches = [self._matches(kind, values) for kind in rule.kinds]
            end = self._end(before, final)
            last = max(_last_below(offsets, end) for offsets in matches)
            if last < 0:  # nothing is saved, or requests for jobs that do not exist could fill the memory
                return rule.initial

            query = (rule, args, frozenset(values.items()))
            if query not in self._states:
                self._states[query] = LRUCache(SAVED_STATES)
            saved = self._states[query]
            reached = max((offset for offset in saved if offset <= last), default=-1)
            state: S = saved.get(reached, rule.initial)
            if reached < last:
                new = sorted(offset for offsets in matches for offset in _between(offsets, reached + 1, end))
                state = rule.advance(state, [self._events[offset] for offset in new], *args)
                saved[last] = state
            return state

    def replace_from(self, first_block: int, events: Sequence[ContractEvent], final_block: int) -> None:
        """Replace the events from `first_block` on, and note the last final block. Queries see all of it or none."""
        with self._index_lock:
            start = self._offset_of(first_block)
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
            self._final_block = final_block

    def _truncate(self, length: int) -> None:
        while len(self._events) > length:
            event = self._events.pop()
            for names, table in self._tables_of(type(event)).items():
                table[_key(event, names)].pop()
        for saved in self._states.values():
            for stale in [offset for offset in saved if offset >= length]:
                del saved[stale]

    def _tables_of(self, kind: type[ContractEvent]) -> dict[tuple[str, ...], _Table]:
        return self._tables.setdefault(kind, {(): {}})  # the table of no fields lists every event of the kind

    def _matches(self, kind: type[ContractEvent], values: Mapping[str, Hashable]) -> Sequence[int]:
        names = tuple(sorted(values))
        tables = self._tables_of(kind)
        if names not in tables:
            unknown = values.keys() - {field.name for field in fields(kind)}
            if unknown:
                raise TypeError(f"{kind.__name__} has no field {', '.join(sorted(unknown))}")
            table: _Table = {}
            for offset in self._matches(kind, {}):
                table.setdefault(_key(self._events[offset], names), []).append(offset)
            tables[names] = table
        return tables[names].get(tuple(values[name] for name in names), ())

    def _end(self, before: ContractEvent | None, final: bool) -> int:
        """Return the offset of the first event that a query must leave out."""
        end = self._offset_of(self._final_block + 1) if final else len(self._events)
        if before is None:
            return end
        return bisect_left(self._events, before.position(), hi=end, key=ContractEvent.position)

    def _offset_of(self, block: int) -> int:
        return bisect_left(self._events, block, key=attrgetter("block"))


def _key(event: ContractEvent, names: tuple[str, ...]) -> tuple[Hashable, ...]:
    return tuple(getattr(event, name) for name in names)


def _between(offsets: Sequence[int], start: int, end: int) -> Sequence[int]:
    return offsets[bisect_left(offsets, start) : bisect_left(offsets, end)]


def _last_below(offsets: Sequence[int], end: int) -> int:
    """Return the greatest offset below `end`, or -1."""
    count = bisect_left(offsets, end)
    return offsets[count - 1] if count else -1
