"""A discrete-event simulation of real swarm members over links with limited bandwidth and latency.

Large messages share a machine's link, and small ones take priority over them. Oversized messages are dropped as a real
node would, unless `bounded` is false. Vectors of 64 chunks stand in for longer ones. Hashing, summation and signature
verification take no time.
"""

import hashlib
import heapq
import itertools
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from benchmarks.support.devices import Device
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.protocol.workload import Contribution
from hydra_node.collective.runtime.result_buffer import reduce_shard
from hydra_node.collective.runtime.send_queue import MIN_BULK_BYTES, RETRANSMIT_SECONDS
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.piece import Piece, measure
from hydra_node.collective.tensor.vectors import DTYPE, MAX_CHUNKS, MIN_CHUNK
from hydra_node.p2p.errors import FrameTooLargeError
from hydra_node.p2p.transport.frames import Head, MessageType, encode_head
from hydra_node.testing.collective.invariants import FakeKeys

SIZE = MAX_CHUNKS * MIN_CHUNK
VECTOR = SIZE * DTYPE.itemsize
PIECE = 64 * 1024
STATE = 3
"""Vectors in the training state: the parameters and two AdamW moments."""
FP32 = CODECS["fp32"]
SWARM = hashlib.sha256(b"virtual swarm").digest()
PROTOCOL = f"collective/1/{SWARM.hex()}"
HEARTBEAT_SECONDS = 2.0
"""Heartbeat interval in seconds. It is four times the default, because heartbeats dominate the message count."""


@dataclass(frozen=True, slots=True)
class Job:
    """`size` is the vector size in bytes; `samples` is the mean per machine between synchronizations."""

    size: int = 10_000_000
    samples: int = 64


@dataclass(slots=True)
class Link:
    """One direction of a machine's link. `small` and `large` are the times until which each queue is busy."""

    rate: float
    small: float = 0.0
    large: float = 0.0

    def transmit(self, size: float, now: float, *, large: bool) -> float:
        """Enqueue a message and return its completion time. Small messages preempt large ones."""
        seconds = size / self.rate
        if large:
            self.large = max(now, self.large) + seconds
            return self.large
        self.small = max(now, self.small) + seconds
        self.large = max(now, self.large) + seconds
        return self.small


@dataclass(slots=True)
class Machine:
    """A member and its links. `sent` counts bytes by message type; `left` holds delivery times for deduplication.

    Large messages in `waiting` are sent round-robin, one piece at a time. `sending` is set while a piece is being sent.
    """

    name: str
    device: Device
    member: Member
    up: Link
    down: Link
    step: int = 0
    busy_until: float = 0.0
    woken_for: float = float("inf")
    sent: Counter[str] = field(default_factory=Counter)
    left: dict[object, float] = field(default_factory=dict)
    waiting: deque["Transfer"] = field(default_factory=deque)
    sending: bool = False


@dataclass(slots=True)
class Transfer:
    """A large message in transmission, with `rest` bytes still to send."""

    target: Machine
    message: msg.Message
    size: int
    rest: int


@dataclass(slots=True)
class Step:
    """A committed step: completion time, contributor count and total compute seconds."""

    at: float
    contributors: int
    computed: float


class StalledError(Exception):
    """The swarm has stopped committing steps."""


class Swarm:
    """A simulated swarm. `refused` counts oversized messages by type; `steps` lists the committed steps."""

    def __init__(self, devices: Sequence[Device], job: Job, *, bounded: bool = True) -> None:
        self.now = 0.0
        self.steps: list[Step] = []
        self.refused: Counter[str] = Counter()
        self.machines: dict[str, Machine] = {}
        self._job = job
        self._bounded = bounded
        self._vector = measure(np.ones(SIZE, DTYPE), SIZE)
        self._planner = BatchPlanner("rl")
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._newest: msg.Message | None = None
        self._size = 0
        options = Options(
            min_members=len(devices),
            max_members=len(devices),
            heartbeat_interval=HEARTBEAT_SECONDS,
            history_bytes=Options().history_bytes * VECTOR // job.size,
        )
        for place, device in enumerate(devices):
            name = name_of(place)
            member = Member(name, 1_700_000_000_000_000_000, SWARM, FakeKeys(name), options)
            self.machines[name] = Machine(name, device, member, Link(device.up), Link(device.down))
        for machine in self.machines.values():
            others = tuple(name for name in self.machines if name != machine.name)
            self._at(0.0, partial(self._feed, machine, ev.Discovered(others)))

    def run(self, steps: int, timeout: float = 1800.0) -> None:
        """Run until all members apply `steps` more steps. Raises StalledError after `timeout` seconds without one."""
        wanted = len(self.steps) + steps
        last = self.now
        while any(machine.step < wanted for machine in self.machines.values()):
            self.now, _, action = heapq.heappop(self._queue)
            action()
            last = max(last, self.steps[-1].at if self.steps else 0.0)
            if self.now > last + timeout:
                raise StalledError(f"{len(self.machines)} members stalled; oversized messages: {self.refused}")

    # the network

    def _transmit(self, source: Machine, action: ev.Send) -> None:
        message, target = action.message, self.machines[action.to]
        if isinstance(message, msg.Value):
            # The only vector message that is hashed solely on receipt, so it must pass through the decoder.
            body, numbers = msg.encode(message, FP32)
            message = msg.decode(body, b"".join(numbers), FP32)
        kind = type(message).__name__
        payload = self._payload(message)
        key = _key(message, action.to)
        if key is not None:
            if self.now < source.left.get(key, float("-inf")) + RETRANSMIT_SECONDS:
                return
            source.left[key] = float("inf")
        try:
            size = self._header(message) + payload
        except FrameTooLargeError:
            self.refused[kind] += 1
            return
        if size >= MIN_BULK_BYTES:
            source.waiting.append(Transfer(target, message, size, size))
            if not source.sending:
                self._send_next(source)
        else:
            self._send(source, target, message, size, large=False, last=True)

    def _send(
        self, source: Machine, target: Machine, message: msg.Message, size: int, *, large: bool, last: bool
    ) -> float:
        """Transmit `size` bytes and return the seconds until they have left the sender."""
        source.sent[type(message).__name__] += size
        seconds = source.up.transmit(size, self.now, large=large) - self.now
        arrive = partial(self._arrive, source, target, message, size, large=large, last=last)
        self._at(seconds + source.device.delay(target.device), arrive)
        return seconds

    def _send_next(self, source: Machine) -> None:
        """Send one piece of the next large message, skipping unstarted parts of abandoned attempts."""
        source.sending = False
        while source.waiting and not source.sending:
            transfer = source.waiting.popleft()
            message, target = transfer.message, transfer.target
            if transfer.rest == transfer.size and isinstance(message, msg.Part) and _outdated(message, source.member):
                source.left.pop(_key(message, target.name), None)
                continue
            piece = min(PIECE, transfer.rest)
            transfer.rest -= piece
            source.sending = True
            seconds = self._send(source, target, message, piece, large=True, last=not transfer.rest)
            self._at(seconds, partial(self._send_next, source))
            if transfer.rest:
                source.waiting.append(transfer)

    def _arrive(
        self, source: Machine, target: Machine, message: msg.Message, size: int, *, large: bool, last: bool
    ) -> None:
        """Queue bytes on the receiver's downlink, and deliver the message after its last piece."""
        through = max(self.now, target.down.transmit(size, self.now - size / target.device.down, large=large))
        if not last:
            return
        key = _key(message, target.name)
        if key is not None:
            # A send completes when the receiver has read everything.
            source.left[key] = through
        self._at(through - self.now, partial(self._feed, target, ev.Received(source.name, message)))

    def _header(self, message: msg.Message) -> int:
        """Return the encoded size without the payload, cached across the recipients of a broadcast."""
        if message is not self._newest:
            body, _ = msg.encode(message, FP32)
            if self._bounded:
                encode_head(1, Head(MessageType.ONE_WAY, PROTOCOL, 0, body, 0))
            self._newest, self._size = message, len(body) + len(PROTOCOL) + 32
        return self._size

    def _payload(self, message: msg.Message) -> int:
        if isinstance(message, msg.VectorMessage):
            return round(len(message.payload) / SIZE * self._job.size)
        if isinstance(message, msg.Chunk):
            return STATE * self._job.size
        if isinstance(message, msg.Committed):
            results, records = divmod(sum(map(len, message.payload)), VECTOR)
            return results * self._job.size + records
        return 0

    # member events and actions

    def _feed(self, machine: Machine, event: ev.Event) -> None:
        for action in machine.member.handle(event, self.now):
            if isinstance(action, ev.Send):
                self._transmit(machine, action)
            elif isinstance(action, ev.Sum):
                total: Piece = reduce_shard(action, np.empty(action.length, DTYPE), FP32)
                self._at(0.0, partial(self._feed, machine, ev.Summed(action, total)))
            else:
                self._work(machine, action)
        wake = machine.member.wake_at
        if wake != machine.woken_for:
            machine.woken_for = wake
            self._at(max(1e-4, wake - self.now), partial(self._tick, machine, wake))

    def _tick(self, machine: Machine, wake: float) -> None:
        if machine.woken_for == wake:
            machine.woken_for = float("inf")
            self._feed(machine, ev.Tick())

    def _work(self, machine: Machine, action: ev.Action) -> None:
        """Simulate a workload call. Calls on one machine run sequentially."""
        match action:
            case ev.RequestPlan(step, members, telemetry):
                event: ev.Event = ev.Planned(step, self._plan(step, members, telemetry))
                seconds = 0.0
            case ev.RequestContribution(step, ranges):
                samples = sum(stop - start for start, stop in ranges)
                seconds = samples * machine.device.per_sample
                work = Contribution(self._vector.values, samples, Telemetry(samples, max(seconds, 1e-6)))
                event = ev.Contributed(step, ranges, work, self._vector)
            case ev.Apply(committed):
                machine.step = committed.step + 1
                self._note(committed.record.contributors, committed.record.samples, committed.step)
                event, seconds = ev.Applied(committed.step, _digest(committed.step + 1)), 0.0
            case ev.RequestSnapshot():
                event, seconds = ev.SnapshotTaken(machine.step, bytes(8)), 0.0
            case ev.Restore(step, _):
                machine.step = step
                event, seconds = ev.Restored(step, _digest(step)), 0.0
            case ev.Send() | ev.Sum():
                return
        machine.busy_until = max(machine.busy_until, self.now) + seconds
        self._at(machine.busy_until - self.now, partial(self._feed, machine, event))

    def _plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        total = self._job.samples * len(self.machines)
        shares = self._planner.plan(total, members, telemetry).sizes
        ends = itertools.accumulate(shares.values(), initial=step * total)
        return {
            name: ((start, start + share),) if share else ()
            for (name, share), start in zip(shares.items(), ends, strict=False)
        }

    def _note(self, contributors: tuple[str, ...], samples: tuple[int, ...], step: int) -> None:
        """Record a step, which completes when the last member applies it."""
        computed = sum(
            count * self.machines[name].device.per_sample for name, count in zip(contributors, samples, strict=True)
        )
        if step == len(self.steps):
            self.steps.append(Step(self.now, len(contributors), computed))
        else:
            self.steps[step].at = self.now

    def _at(self, delay: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + delay, next(self._order), action))


def name_of(place: int) -> str:
    """Return a fake peer ID of realistic length."""
    return f"12D3KooW{place:044d}"


def _digest(step: int) -> bytes:
    """Return the digest of the state before `step`."""
    return hashlib.sha256(step.to_bytes(8, "big")).digest()


def _outdated(part: msg.Part, member: Member) -> bool:
    """Return whether the sender has moved past the part's attempt."""
    if member.log is None or member.slot is None or member.slot.round is None or part.height != member.log.height:
        return member.log is None or part.view != member.log.view.number
    return part.attempt < member.slot.round.plan.attempt


def _key(message: msg.Message, to: str) -> object:
    """Return the key that deduplicates in-flight messages, as in `collective.runtime.send_queue`."""
    match message:
        case msg.Shard():
            return to, message.commitment.step, message.start
        case msg.Part():
            return to, message.height, message.view, message.attempt, message.owner
        case msg.Value():
            return to, message.height, message.view, message.record.attempt
        case _:
            return None
