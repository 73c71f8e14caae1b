"""A state comes whole, whatever becomes of those who send it, and from several of them at a time."""

import heapq
import random
from collections import Counter

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.collective.options import Options
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.log import Entry, Log
from hydra_node.collective.recovery import state_download, state_transfer
from hydra_node.collective.recovery.state_download import MIN_CHUNK, Question, StateDownload
from hydra_node.testing.collective.invariants import ToyKeys
from hydra_node.testing.collective.schedule import Death, Schedule
from hydra_node.testing.collective.simulator import World


def some_log() -> Log:
    record = records.genesis(b"swarm", ("a",), (1,), 0)
    digest = records.digest(record)
    vote = ToyKeys("a").sign(certificates.ballot(b"swarm", record.view, 0, 0, digest))
    return Log(b"swarm", ToyKeys("a"), 0, Entry(record, Certificate(digest, 0, record.view, 0, {"a": vote})))


@given(st.integers(0, 40 * MIN_CHUNK), st.integers(0, 2**32))
def test_a_state_comes_whole_from_sources_that_come_and_go(size: int, seed: int) -> None:
    rng = random.Random(seed)
    state = np.random.default_rng(seed).integers(0, 256, size, np.uint8)
    download = StateDownload(some_log(), size, 0.0)
    under_way: list[Question] = []
    for turn in range(10_000):
        if not download.sources or rng.random() < 0.1:
            download.add(f"source {turn}")
        elif rng.random() < 0.1:
            download.drop(rng.choice(download.sources))
        under_way += download.questions(turn)
        if not under_way:
            continue
        source, start, stop = under_way.pop(rng.randrange(len(under_way)))
        wrong = rng.random() < 0.05
        download.take(source, start + wrong, state[start:stop].data, turn)
        if download.done:
            break
    assert download.done
    assert np.array_equal(download.state, state)


@pytest.fixture
def many_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator's small state has a few dozen."""
    monkeypatch.setattr(state_download, "MIN_CHUNK", 256)


class LongSteps(World):
    """A step takes much longer than a state, whose chunks come one second apart from each member."""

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
    """One member comes back when nobody keeps the entries that it lacks."""
    schedule = Schedule(seed=1, peers=4, steps=12, deaths=(Death(3, 120, False, 90.0),), limit=1000.0)
    world = kind(schedule, Options(min_members=4, history_bytes=0, floor=60.0))
    world.run()
    return world


@pytest.mark.usefixtures("many_chunks")
def test_where_a_state_takes_long_several_members_send_it() -> None:
    assert len(returning().chunks) > 1


@pytest.mark.usefixtures("many_chunks")
def test_a_state_need_not_begin_anew_if_its_sender_dies(monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[StateDownload] = []

    class Counted(StateDownload):
        def __init__(self, given: Log, size: int, now: float) -> None:
            super().__init__(given, size, now)
            begun.append(self)

    class Dying(LongSteps):
        """The first to send a chunk dies when it has arrived."""

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.Chunk) and not self.chunks:
                self._at(1.1, lambda: self._kill(self.machines[source], Death(0, 0, False, None)))
            super()._deliver(source, target, message)

    monkeypatch.setattr(state_transfer, "StateDownload", Counted)
    assert len(returning(Dying).chunks) > 1
    assert len(begun) == 1


@pytest.mark.usefixtures("many_chunks")
def test_after_a_false_state_the_next_comes_from_one_alone_and_nobody_honest_is_distrusted() -> None:
    class Poisoned(LongSteps):
        """Whoever helps the first one sends something else."""

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            if isinstance(message, msg.Chunk) and self.chunks and source not in self.chunks and not self.liars:
                self.liars.add(source)
            if isinstance(message, msg.Chunk) and source in self.liars:
                message = msgspec.structs.replace(message, payload=(memoryview(b"\xff" * len(message.payload[0])),))
            super()._deliver(source, target, message)

    world = returning(Poisoned)
    assert world.liars
    for machine in world.machines.values():
        assert machine.member.context.distrusted <= world.liars


def run_until(world: World, step: int) -> None:
    while world.machines["peer00"].step < step:
        world.now, _, action = heapq.heappop(world._queue)
        action()


def test_one_newcomer_does_not_take_anothers_state_away() -> None:
    """One still fetches the state of the step before when another one comes."""
    world = World(Schedule(seed=1, peers=3, steps=10**6, late=2), options=Options(min_members=3))
    giver = world.machines["peer00"].member
    said: list[ev.Send] = []

    def hear(peer: str, message: msg.Message) -> None:
        for action in giver.handle(ev.Received(peer, message), world.now):
            if isinstance(action, ev.AskState):
                state = ev.StateTaken(world.machines["peer00"].step, bytes(100))
                said.extend(each for each in giver.handle(state, world.now) if isinstance(each, ev.Send))
            elif isinstance(action, ev.Send):
                said.append(action)

    def offers() -> dict[str, int]:
        return {each.to: each.message.step for each in said if isinstance(each.message, msg.StateOffer)}

    run_until(world, 5)
    hear("first", msg.StateRequest())
    run_until(world, 8)
    hear("second", msg.StateRequest())
    first, second = offers()["first"], offers()["second"]
    assert first < second
    for peer, step in (("first", first), ("second", second)):
        hear(peer, msg.ChunkRequest(step=step, start=0, stop=100))
        assert isinstance(said[-1].message, msg.Chunk)
        assert said[-1].to == peer
