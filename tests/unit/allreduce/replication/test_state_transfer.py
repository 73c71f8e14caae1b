"""A snapshot arrives although its donor fails, and a donor serves several readers."""

import heapq
import random
from collections import Counter

import msgspec
import pytest

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.replication import state_transfer
from tests.simulators.allreduce.schedule import Crash, Schedule
from tests.simulators.allreduce.simulator import Simulator


@pytest.fixture
def many_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split the simulator's small state into a few dozen chunks."""
    monkeypatch.setattr(state_transfer, "MIN_CHUNK", 256)


class LongSteps(Simulator):
    """Steps take much longer than a snapshot transfer, and each donor sends one chunk per second."""

    gradient_seconds = (20.0, 30.0)

    def __init__(self, schedule: Schedule, options: CollectiveOptions) -> None:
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


def returning(kind: type[LongSteps] = LongSteps, grace: float = 0.0) -> LongSteps:
    """Restart one member after the entries it needs were compacted."""
    schedule = Schedule(
        seed=1, peers=4, steps=12, crashes=(Crash(3, 120, False, 90.0),), limit=1000.0, has_roster=False
    )
    sim = kind(schedule, CollectiveOptions(min_members=4, history_bytes=0, min_timeout=60.0, grace=grace))
    sim.run()
    return sim


@pytest.mark.usefixtures("many_chunks")
def test_another_donor_replaces_one_that_crashes() -> None:
    class Dying(LongSteps):
        """The first donor crashes once its chunk is delivered."""

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.Chunk) and not self.chunks:
                self._at(1.1, lambda: self._kill(self.machines[source], Crash(0, 0, False, None)))
            super()._deliver(source, target, message)

    assert len(returning(Dying).chunks) > 1


@pytest.mark.usefixtures("many_chunks")
def test_corrupt_snapshot_is_replaced_without_distrusting_honest_peers() -> None:
    class Poisoned(LongSteps):
        """The first donor sends corrupt chunks."""

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.Chunk) and not self.byzantine:
                self.byzantine.add(source)
            if isinstance(message, msg.Chunk) and source in self.byzantine:
                message = msgspec.structs.replace(message, payload=(memoryview(b"\xff" * len(message.payload[0])),))
            super()._deliver(source, target, message)

    sim = returning(Poisoned)
    assert sim.byzantine
    for machine in sim.machines.values():
        assert machine.member.replica.transfer.distrusted <= sim.byzantine


@pytest.mark.usefixtures("many_chunks")
def test_a_rejected_donor_cannot_offer_again() -> None:
    class Insistent(LongSteps):
        """The first donor offers a snapshot with an invalid proof, and then one with a valid proof."""

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.StateOffer) and not self.byzantine:
                self.byzantine.add(source)
                super()._deliver(source, target, msgspec.structs.replace(message, payload=(memoryview(b"junk"),)))
            super()._deliver(source, target, message)

    sim = returning(Insistent)
    assert sim.byzantine and sim.chunks
    assert sim.byzantine.isdisjoint(sim.chunks)


@pytest.mark.usefixtures("many_chunks")
def test_lost_chunks_are_requested_again() -> None:
    rng = random.Random(1)

    class Lossy(LongSteps):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            copies = rng.choice((0, 1, 1, 2)) if isinstance(message, msg.Chunk) else 1
            for _ in range(copies):
                super()._deliver(source, target, message)

    assert len(returning(Lossy).chunks) == 1


@pytest.mark.usefixtures("many_chunks")
def test_a_donor_that_trickles_is_replaced() -> None:
    offsets: set[int] = set()

    class Trickling(LongSteps):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.Chunk) and source == next(iter(self.chunks), source):
                offsets.add(message.start)
                self._at(9.0, lambda: Simulator._deliver(self, source, target, message))
                self.chunks[source] += 1
            else:
                super()._deliver(source, target, message)

    returning(Trickling, grace=0.5)
    assert 1 < len(offsets) < state_transfer.CHUNKS


def run_until(sim: Simulator, step: int) -> None:
    while sim.machines["peer00"].step < step:
        sim.now, _, action = heapq.heappop(sim._queue)
        action()


def test_new_request_does_not_evict_a_snapshot_in_use() -> None:
    """One learner is still downloading the previous step's snapshot when another arrives."""
    sim = Simulator(
        Schedule(seed=1, peers=3, steps=10**6, late=2, has_roster=False), options=CollectiveOptions(min_members=3)
    )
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
