"""What all simulated nodes share: the clock, the network and the chain."""

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, NoReturn

from hydra_node.allreduce.core.log import Entry
from hydra_node.protocol.jobs.certified_head import CertifiedHead
from tests.simulators.allreduce.simulator import InvariantViolationError
from tests.simulators.jobs.arithmetic import INITIAL_STATE, State
from tests.simulators.jobs.chain import Accusation, SimulatedChain
from tests.simulators.jobs.schedule import JobSchedule

POLL_SECONDS = 1.0


class Claim(NamedTuple):
    """What a node says about itself: its journal holds the first `steps` steps, the latest from `launch`."""

    launch: int = 0
    steps: int = 0
    is_training: bool = False


class StoredStep(NamedTuple):
    """A step, after all `views` of its launch that precede it."""

    views: tuple[Entry, ...]
    entry: Entry


@dataclass(slots=True)
class Journal:
    """What outlasts a crash: `steps` by launch and number, `states` by digest, and `drawn` steps by record."""

    steps: dict[tuple[int, int], StoredStep] = field(default_factory=dict)
    states: dict[bytes, State] = field(default_factory=dict)
    drawn: dict[bytes, Accusation] = field(default_factory=dict)

    def state_at(self, head: CertifiedHead) -> State | None:
        return self.states.get(head.state) if head.step else INITIAL_STATE


class World:
    """A discrete-event loop over the `nodes` that are running."""

    def __init__(self, schedule: JobSchedule) -> None:
        self.schedule = schedule
        self.now = 0.0
        self.rng = random.Random(schedule.seed)
        self.chain = SimulatedChain(schedule, self.fail)
        self.nodes: dict[str, Node] = {}
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def after(self, delay: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + delay, next(self._order), action))

    def advance(self) -> None:
        """Run the next event."""
        self.now, _, action = heapq.heappop(self._queue)
        action()

    def are_connected(self, one: str, other: str) -> bool:
        return not any(
            split.start <= self.now < split.stop and (one in split.side) != (other in split.side)
            for split in self.schedule.splits
        )

    def reachable_from(self, name: str) -> list[Node]:
        """Return the other nodes that would answer a request now."""
        return [node for other, node in self.nodes.items() if other != name and self.are_connected(name, other)]

    def fail(self, text: str) -> NoReturn:
        raise InvariantViolationError(f"seed {self.schedule.seed}, {self.now:.3f} s: {text}\n{self.schedule}")


class Node:
    """One process of a trainer or validator. Requests for its status and its journal take no time."""

    def __init__(self, world: World, name: str, journal: Journal) -> None:
        self.world = world
        self.name = name
        self.journal = journal

    @property
    def is_running(self) -> bool:
        return self.world.nodes.get(self.name) is self

    def keep_polling(self) -> None:
        if self.is_running:
            self.poll()
            self.world.after(POLL_SECONDS, self.keep_polling)

    def poll(self) -> None:
        """Read the chain, and do what is due."""
        raise NotImplementedError

    def claim(self) -> Claim:
        raise NotImplementedError

    def on_peer_down(self, peer: str) -> None:
        """Note that the connection to `peer` has closed."""

    def serve_step(self, client: str, launch: int, step: int) -> StoredStep | None:
        return self.journal.steps.get((launch, step))

    def serve_state(self, head: CertifiedHead) -> State | None:
        return self.journal.state_at(head)

    def fetch_state(self, head: CertifiedHead) -> State | None:
        """Return the state at the head, from this node's journal or from any other's."""
        state = self.journal.state_at(head)
        for node in self.world.reachable_from(self.name):
            state = state or node.serve_state(head)
        if state is not None:
            self.journal.states[state.digest] = state
        return state
