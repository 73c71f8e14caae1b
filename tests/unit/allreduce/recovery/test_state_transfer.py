"""Snapshots download from several donors in parallel and survive donor failures."""

import heapq
import random
from collections import Counter

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.allreduce.core import certificate as certificates
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.certificate import Certificate
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.options import Options
from hydra_node.allreduce.recovery import state_download, state_transfer
from hydra_node.allreduce.recovery.state_download import MIN_CHUNK, RangeRequest, StateDownload
from tests.simulators.allreduce.invariants import FakeKeys
from tests.simulators.allreduce.schedule import Crash, Schedule
from tests.simulators.allreduce.simulator import Simulator


def some_log() -> Log:
    record = records.genesis(b"swarm", ("a",), (1,), 0)
    digest = records.digest(record)
    vote = FakeKeys("a").sign(certificates.ballot(b"swarm", record.view, 0, 0, digest))
    return Log(b"swarm", FakeKeys("a"), 0, Entry(record, Certificate(digest, 0, record.view, 0, {"a": vote})))


@given(st.integers(0, 40 * MIN_CHUNK), st.integers(0, 2**32))
def test_download_completes_under_donor_churn(size: int, seed: int) -> None:
    rng = random.Random(seed)
    state = np.random.default_rng(seed).integers(0, 256, size, np.uint8)
    download = StateDownload(some_log(), size, 0.0)
    under_way: list[RangeRequest] = []
    for turn in range(10_000):
        if not download.sources or rng.random() < 0.1:
            download.add(f"source {turn}")
        elif rng.random() < 0.1:
            download.drop(rng.choice(download.sources))
        under_way += download.next_requests(turn)
        if not under_way:
            continue
        source, start, stop = under_way.pop(rng.randrange(len(under_way)))
        wrong = rng.random() < 0.05
        download.on_chunk(source, start + wrong, state[start:stop].data, turn)
        if download.done:
            break
    assert download.done
    assert np.array_equal(download.state, state)


@pytest.fixture
def many_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split the simulator's small state into a few dozen chunks."""
    monkeypatch.setattr(state_download, "MIN_CHUNK", 256)


class LongSteps(Simulator):
    """Steps take much longer than a snapshot transfer, and each donor sends one chunk per second."""

    gradient_seconds = (20.0, 30.0)

    def __init__(self, schedule: Schedule, options: Options) -> None:
        super().__init__(schedule, options=options)
        self.chunks: Counter[str] = Counter()
        self.free: dict[str, float] = {}

    def _deliver(self, source: str, target: str, message: msg.Message) -> None:
        late = 0.0
        if isinstance(message, msg.Chunk):
            self.chunks[source] += 1
            self.free[source] = max(self.now, self.free.get(source, 0.0)) + 1.0
            late = self.free[source] - self.now
        self._at(late, lambda: super(LongSteps, self)._deliver(source, target, message))


def returning(kind: type[LongSteps] = LongSteps) -> LongSteps:
    """Restart one member after the entries it needs were compacted."""
    schedule = Schedule(seed=1, peers=4, steps=12, crashes=(Crash(3, 120, False, 90.0),), limit=1000.0)
    sim = kind(schedule, Options(min_members=4, history_bytes=0, min_timeout=60.0))
    sim.run()
    return sim


@pytest.mark.usefixtures("many_chunks")
def test_slow_download_uses_several_donors() -> None:
    assert len(returning().chunks) > 1


@pytest.mark.usefixtures("many_chunks")
def test_download_resumes_after_its_donor_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[StateDownload] = []

    class Counted(StateDownload):
        def __init__(self, given: Log, size: int, now: float) -> None:
            super().__init__(given, size, now)
            begun.append(self)

    class Dying(LongSteps):
        """The first donor crashes once its chunk is delivered."""

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.Chunk) and not self.chunks:
                self._at(1.1, lambda: self._kill(self.machines[source], Crash(0, 0, False, None)))
            super()._deliver(source, target, message)

    monkeypatch.setattr(state_transfer, "StateDownload", Counted)
    assert len(returning(Dying).chunks) > 1
    assert len(begun) == 1


@pytest.mark.usefixtures("many_chunks")
def test_corrupt_snapshot_falls_back_to_one_donor_without_distrusting_honest_peers() -> None:
    class Poisoned(LongSteps):
        """Every donor after the first sends corrupt chunks."""

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.Chunk) and self.chunks and source not in self.chunks and not self.byzantine:
                self.byzantine.add(source)
            if isinstance(message, msg.Chunk) and source in self.byzantine:
                message = msgspec.structs.replace(message, payload=(memoryview(b"\xff" * len(message.payload[0])),))
            super()._deliver(source, target, message)

    sim = returning(Poisoned)
    assert sim.byzantine
    for machine in sim.machines.values():
        assert machine.member.context.distrusted <= sim.byzantine


def run_until(sim: Simulator, step: int) -> None:
    while sim.machines["peer00"].step < step:
        sim.now, _, action = heapq.heappop(sim._queue)
        action()


def test_new_request_does_not_evict_a_snapshot_in_use() -> None:
    """One learner is still downloading the previous step's snapshot when another arrives."""
    sim = Simulator(Schedule(seed=1, peers=3, steps=10**6, late=2), options=Options(min_members=3))
    giver = sim.machines["peer00"].member
    outgoing: list[ev.Send] = []

    def hear(peer: str, message: msg.Message) -> None:
        for action in giver.handle(ev.Received(peer, message), sim.now):
            if isinstance(action, ev.RequestSnapshot):
                state = ev.SnapshotTaken(sim.machines["peer00"].step, bytes(100))
                outgoing.extend(each for each in giver.handle(state, sim.now) if isinstance(each, ev.Send))
            elif isinstance(action, ev.Send):
                outgoing.append(action)

    def offers() -> dict[str, int]:
        return {each.to: each.message.step for each in outgoing if isinstance(each.message, msg.StateOffer)}

    run_until(sim, 5)
    hear("first", msg.StateRequest())
    run_until(sim, 8)
    hear("second", msg.StateRequest())
    first, second = offers()["first"], offers()["second"]
    assert first < second
    for peer, step in (("first", first), ("second", second)):
        hear(peer, msg.ChunkRequest(step=step, start=0, stop=100))
        assert isinstance(outgoing[-1].message, msg.Chunk)
        assert outgoing[-1].to == peer
