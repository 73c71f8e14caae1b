"""The event store against simulated chains that grow, reorg, roll back and lag."""

import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast
from unittest.mock import Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.events import store as store_module
from hydra_node.chain.events.logs import EventLog, LatestBlock, LogRange, LogRecord
from hydra_node.chain.events.store import EventStore

DEPTH = 4
FIRST = 3


@dataclass
class Chain:
    """A simulated chain of blocks with logs."""

    blocks: list[tuple[int, int]] = field(default_factory=lambda: [(0, 0)] * (FIRST + 1))
    visible: int | None = None
    """The highest block that the node exposes, or None for all."""
    made: int = 0
    logs_behind: int = 0
    """The number of newest blocks that a `glance` leaves out."""
    chunk: int = 5
    dies_after: int | None = None
    """The number of batches served before failing."""

    def grow(self, count: int, logs: int) -> None:
        for _ in range(count):
            self.made += 1
            self.blocks.append((self.made, logs))

    def replace(self, depth: int, longer: int, logs: int) -> None:
        depth = min(depth, len(self.blocks) - FIRST - 1)
        del self.blocks[len(self.blocks) - depth :]
        self.grow(depth + longer, logs)

    def events(self, last: int | None = None) -> list[bytes]:
        """Return the expected hash of each event."""
        return [record_hash(record) for record in self.records(FIRST, self.head() if last is None else last)]

    def records(self, first: int, last: int) -> list[LogRecord]:
        return [
            self._record(number, position)
            for number in range(first, last + 1)
            for position in range(self.blocks[number][1])
        ]

    def _record(self, number: int, position: int) -> LogRecord:
        made = self.blocks[number][0]
        fields = {"address": "", "topics": [], "data": "0x", "transactionIndex": "0x0", "transactionHash": "0x"}
        places = {"blockNumber": hex(number), "blockHash": f"0x{made:064x}", "logIndex": hex(position)}
        return LogRecord(fields | places, timestamp=made)

    # The EventLog interface.

    @property
    def first(self) -> int:
        return FIRST

    def head(self) -> int:
        return len(self.blocks) - 1 if self.visible is None else self.visible

    def tip(self) -> LatestBlock:
        head = self.head()
        made, logs = self.blocks[head]
        return LatestBlock(head, self.block_hash(head) or "", made, self.block_hash(head - 1) or "", bool(logs))

    def glance(self, first: int, last: int) -> list[LogRecord]:
        return self.records(first, last - self.logs_behind)

    def block_hash(self, number: int) -> str | None:
        return f"0x{self.blocks[number][0]:064x}" if number <= self.head() else None

    def observe(self, block: int) -> None:
        """Let the node lag all the same."""

    def batches(self, from_block: int, to_block: int) -> Iterator[LogRange]:
        for start in range(max(from_block, FIRST), to_block + 1, self.chunk):
            if self.dies_after is not None:
                self.dies_after -= 1
                if self.dies_after < 0:
                    raise ConnectionError
            end = min(to_block, start + self.chunk - 1)
            yield LogRange(start, end, self.records(start, end))

    def event(self, record: LogRecord) -> ContractEvent:
        raw = record.raw
        return ContractEvent(
            block=int(raw["blockNumber"], 16),
            block_hash=bytes.fromhex(raw["blockHash"][2:]),
            tx_hash=b"",
            tx_index=0,
            log_index=int(raw["logIndex"], 16),
            timestamp=record.timestamp,
        )


def record_hash(record: LogRecord) -> bytes:
    return bytes.fromhex(record.raw["blockHash"][2:]) + int(record.raw["logIndex"], 16).to_bytes(1, "big")


def held(store: EventStore, *, final: bool = False) -> list[bytes]:
    events = store.find(ContractEvent, final=True) if final else store.all()
    return [event.block_hash + event.log_index.to_bytes(1, "big") for event in events]


def opened(chain: Chain, path: Path | None = None, *, finality: int = 0) -> EventStore:
    return EventStore(cast(EventLog, chain), path, finality=finality, depth=DEPTH)


move = st.one_of(
    st.tuples(st.just("grow"), st.integers(0, 12), st.integers(0, 2)),
    st.tuples(st.just("replace"), st.integers(1, 30), st.integers(0, 3)),
    st.tuples(st.just("shrink"), st.integers(1, 30), st.just(0)),
    st.tuples(st.just("refresh"), st.integers(0, 1), st.just(0)),
    st.tuples(st.just("restart"), st.integers(0, 1), st.just(0)),
)


@pytest.mark.slow
@given(moves=st.lists(move, max_size=30))
@settings(max_examples=300, deadline=None)
def test_two_processes_track_a_development_chain(
    moves: list[tuple[str, int, int]], tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The stores match the chain after any sequence of growth, reorgs and rollbacks."""
    path = tmp_path_factory.mktemp("events") / "events.sqlite"
    chain = Chain()
    stores = [opened(chain, path), opened(chain, path)]
    try:
        for name, amount, extra in [*moves, ("refresh", 0, 0), ("refresh", 1, 0)]:
            if name == "grow":
                chain.grow(amount, extra)
            elif name == "replace":
                chain.replace(amount, extra, logs=1)
            elif name == "shrink":
                del chain.blocks[max(FIRST + 1, len(chain.blocks) - amount) :]
            elif name == "restart":
                stores[amount].close()
                stores[amount] = opened(chain, path)
            else:
                stores[amount].refresh()
                assert held(stores[amount]) == chain.events()
    finally:
        for store in stores:
            store.close()


@given(steps=st.lists(st.tuples(st.integers(0, 9), st.integers(0, 9), st.booleans()), max_size=20))
@settings(max_examples=200, deadline=None)
def test_lagging_node_removes_no_events(steps: list[tuple[int, int, bool]]) -> None:
    chain = Chain()
    store = opened(chain, finality=3)
    seen = 0
    for growth, lag, restarts in steps:
        chain.grow(growth, 1)
        chain.visible = max(FIRST, len(chain.blocks) - 1 - lag)
        seen = max(seen, chain.visible)
        store.refresh()
        assert held(store) == chain.events(seen)
        if restarts:
            store.close()
            store, seen = opened(chain, finality=3), 0


@given(depth=st.integers(1, 40), longer=st.integers(1, 5))
@settings(max_examples=60, deadline=None)
def test_a_longer_chain_replaces_the_events_of_the_shorter(depth: int, longer: int) -> None:
    """This holds on a public chain even for a reorg deeper than the finality depth."""
    chain = Chain()
    store = opened(chain, finality=3)
    for _ in range(6):
        chain.grow(5, 1)
        store.refresh()
    chain.replace(depth, longer, logs=2)
    store.refresh()
    assert held(store) == chain.events()


@pytest.mark.parametrize("finality", [0, 3])
def test_a_full_block_is_not_loaded_again_with_each_new_one(finality: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chain = Chain(chunk=1000)
    store = EventStore(cast(EventLog, chain), finality=finality)
    store.refresh()
    load = Mock(wraps=store._event)
    monkeypatch.setattr(store, "_event", load)
    for logs in [10] + [0] * 300:
        chain.grow(1, logs)
        store.refresh()
    assert held(store) == chain.events()
    assert load.call_count <= 5 * 10  # when it is new, and before and after the two moves that take the anchor past it


@given(
    steps=st.lists(st.tuples(st.integers(0, 9), st.integers(0, 2), st.integers(0, 3), st.integers(0, 9)), max_size=25)
)
@settings(max_examples=60, deadline=None)
def test_polls_leave_no_gap_and_a_lagging_node_only_delays_them(
    steps: list[tuple[int, int, int, int]], tmp_path_factory: pytest.TempPathFactory
) -> None:
    path = tmp_path_factory.mktemp("events") / "events.sqlite"
    chain = Chain()
    stores = [opened(chain, path, finality=3), opened(chain, path, finality=3)]
    with patch.object(store_module, "RECENT_BLOCKS", 10), patch.object(store_module, "MAX_LOADED_EVENTS", 5):
        for growth, logs, reorg, lag in steps:
            chain.grow(growth, logs)
            chain.replace(reorg, 1, logs)
            chain.logs_behind = lag
            store = stores[growth % 2]
            store.poll()
            assert held(store) == chain.events()[: len(held(store))]
            assert len(held(store)) >= len(chain.events(chain.head() - lag))
            if not lag:
                store.refresh()
                assert held(store) == chain.events()
    for store in stores:
        store.close()


def test_final_events_require_confirmations() -> None:
    chain = Chain()
    chain.grow(10, 1)
    store = opened(chain, finality=3)
    store.refresh()
    assert held(store) == chain.events()
    assert held(store, final=True) == chain.events(chain.head() - 3)
    assert len(store.find(ContractEvent, final=True, timestamp=7)) == 1
    assert store.find(ContractEvent, final=True, timestamp=8) == []


def test_interrupted_sync_resumes(tmp_path: Path) -> None:
    chain = Chain(dies_after=7)
    chain.grow(100, 1)
    with pytest.raises(ConnectionError):
        opened(chain, tmp_path / "events.sqlite").refresh()
    chain.dies_after = 15
    store = opened(chain, tmp_path / "events.sqlite")
    store.refresh()
    assert held(store) == chain.events()


def test_corrupt_file_is_rebuilt(tmp_path: Path) -> None:
    chain = Chain()
    chain.grow(10, 1)
    path = tmp_path / "events.sqlite"
    path.write_bytes(b"this is no database, however long it is" * 100)
    store = opened(chain, path)
    store.refresh()
    assert held(store) == chain.events()
    with sqlite3.connect(path) as file:
        assert file.execute("SELECT COUNT(*) FROM logs").fetchone() == (10,)


def test_a_misspelled_filter_is_an_error_even_without_events() -> None:
    store = opened(Chain())
    assert store.find(JobOpened, job_id=1) == []
    with pytest.raises(TypeError, match="JobOpened has no field job"):
        store.find(JobOpened, job=1)
    store.close()
