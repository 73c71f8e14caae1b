"""A discrete-event simulation of real swarm members over links with limited bandwidth and latency.

Large messages share a machine's link, and small ones take priority over them. Oversized messages are dropped as a real
node would. Vectors of 64 chunks stand in for longer ones. Hashing, summation and signature
verification take no time. Members have the roster and the timeouts of a paid job, and no validator makes them wait.
A machine that leaves closes no connection.
"""

import hashlib
import heapq
import io
import itertools
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

import numpy as np

from harness.devices import Device
from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.commit_proof import CommitProof, founding_ballot
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Entry, Log
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import Ranges, digest, genesis
from hydra_node.allreduce.core.workload import Contribution
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import HOME_LINK_SPEED, CollectiveOptions
from hydra_node.allreduce.runtime.driver import reduce_shard
from hydra_node.allreduce.runtime.send_queue import MIN_BULK_BYTES, RETRANSMIT_SECONDS
from hydra_node.allreduce.tensor.codec import CODECS, VectorFormat, VectorSlice, hash_slice
from hydra_node.allreduce.tensor.vectors import DTYPE, MAX_CHUNKS, MIN_CHUNK
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch
from hydra_node.p2p.dht.records import MAX_PUBLISHERS
from hydra_node.p2p.errors import FrameTooLargeError
from hydra_node.p2p.transport.frames import MessageHeader, MessageType, encode_header

SIZE = MAX_CHUNKS * MIN_CHUNK
VECTOR = SIZE * DTYPE.itemsize
PIECE = 64 * 1024
MIN_LINK_SPEED = HOME_LINK_SPEED
HISTORY_STEPS = 30
INCARNATION = 1_700_000_000_000_000_000
FP32 = CODECS["fp32"]
SWARM = hashlib.sha256(b"virtual swarm").digest()
PROTOCOL = f"collective/2#{SWARM.hex()[:32]}"
OVERHEAD = len(PROTOCOL) + 32
"""Bytes that the transport adds to a message."""


@dataclass(frozen=True, slots=True)
class Job:
    """`samples` is the mean per machine between synchronizations."""

    parameters: int = 2_500_000
    samples: int = 64
    codec: Literal["fp32", "int8", "int4"] = "fp32"

    @property
    def size(self) -> int:
        """The bytes of one vector on the wire."""
        return VectorFormat(self.parameters, CODECS[self.codec]).width

    @property
    def state(self) -> int:
        """The bytes of a snapshot: the parameters and up to two optimizer moments."""
        return 3 * DTYPE.itemsize * self.parameters


@dataclass(kw_only=True)
class ScaledContext(Context):
    """Tells a member the size of the vectors that its short ones stand in for."""

    job: Job

    def result_bytes(self, log: Log) -> int:
        return self.job.size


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
    alive: bool = True
    step: int = 0
    busy_until: float = 0.0
    woken_for: float = float("inf")
    sent: Counter[str] = field(default_factory=Counter)
    left: dict[object, float] = field(default_factory=dict)
    waiting: deque[Transfer] = field(default_factory=deque)
    sending: bool = False


@dataclass(slots=True, eq=False)
class Transfer:
    """A large message in transmission, with `rest` bytes still to send."""

    target: Machine
    message: msg.Message
    size: int
    rest: int


@dataclass(slots=True)
class Step:
    """A committed step: time of its first application, contributor count and total compute seconds."""

    at: float
    contributors: int
    computed: float


class StalledError(Exception):
    """The swarm has stopped committing steps."""


class Swarm:
    """A simulated swarm. `refused` counts oversized messages by type; `steps` lists the committed steps."""

    def __init__(self, devices: Sequence[Device], job: Job) -> None:
        self.now = 0.0
        self.steps: list[Step] = []
        self.refused: Counter[str] = Counter()
        self.machines: dict[str, Machine] = {}
        self._job = job
        self._vector = hash_slice(np.ones(SIZE, DTYPE), SIZE)
        self._planner = BatchPlanner("rl")
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._newest: msg.Message | None = None
        self._size = 0
        self._members = len(devices)
        self._roster = Roster(tuple(map(name_of, range(len(devices)))))
        self._state = bytes(job.state)
        for device in devices:
            self.join(device)
        self._prime_planner()
        self._form_view()

    def _form_view(self) -> None:
        """Put all machines in one view, as in a running job. A real swarm starts smaller and grows."""
        names = tuple(self.machines)
        record = genesis(SWARM, names, (INCARNATION,) * len(names), 0)
        votes = {name: FakeKeys(name).sign(founding_ballot(record)) for name in names}
        entry = Entry(record, CommitProof(digest(record), 0, record.view, 0, votes))
        for machine in self.present:
            self._feed(machine, ev.Discovered(()))  # a member signs only after its first lookup
            machine.member.handle(ev.Received(names[0], msg.Genesis(record=record)), 0.0)
            self._feed(machine, ev.Received(names[0], msg.Welcome(entry=entry)))

    def _prime_planner(self) -> None:
        """Give the batch policy the history of a running job. Simulating those steps would take most of the time."""
        devices = {machine.name: machine.device for machine in self.present}
        sends = {name: self._job.size / device.up for name, device in devices.items()}
        waits, telemetry = dict(sends), dict[str, Telemetry]()
        for _ in range(HISTORY_STEPS):
            sizes = self._planner.plan(GlobalBatch(self._job.samples * self._members), tuple(devices), telemetry)
            seconds = {name: size * devices[name].per_sample for name, size in sizes.items()}
            telemetry = {
                name: Telemetry(sizes[name], seconds[name], waits[name], 0.0, sends[name], seconds[name])
                for name in sizes
            }
            step = max(seconds[name] + sends[name] for name in sizes)
            waits = {name: step - seconds[name] for name in sizes}

    def join(self, device: Device) -> None:
        """Start a machine, which discovers the others."""
        name, job = name_of(len(self.machines)), self._job
        # As in `hydra_node.trainer.session`, for a job that requires all machines.
        grace = CollectiveOptions().straggler_factor * job.samples * device.per_sample + job.size / (MIN_LINK_SPEED / 2)
        # Without history a newcomer needs a snapshot, as it would late in a job.
        options = CollectiveOptions(history_bytes=0, grace=grace)
        context = ScaledContext(name, INCARNATION, SWARM, FakeKeys(name), options, job=job, policy=self._roster)
        context.state_digest = state_digest(0)
        member = Member(context)
        machine = self.machines[name] = Machine(name, device, member, Link(device.up), Link(device.down))
        self.at(
            0.0, lambda: self._feed(machine, ev.Discovered(tuple(each.name for each in self.present[:MAX_PUBLISHERS])))
        )

    @property
    def present(self) -> list[Machine]:
        """The machines that have not left."""
        return [machine for machine in self.machines.values() if machine.alive]

    def run(self, steps: int, timeout: float = 1800.0) -> None:
        """Run until `steps` more steps are committed. Raises StalledError after `timeout` seconds without one."""
        wanted = len(self.steps) + steps
        last = self.now
        while len(self.steps) < wanted:
            self.now, _, action = heapq.heappop(self._queue)
            action()
            last = max(last, self.steps[-1].at if self.steps else 0.0)
            if self.now > last + timeout:
                raise StalledError(f"{self._members} members stalled; oversized messages: {self.refused}")

    # the network

    def _transmit(self, source: Machine, action: ev.Send) -> None:
        message, target = action.message, self.machines[action.to]
        if isinstance(message, msg.StagedResult):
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
        expansion = DTYPE.itemsize * self._job.parameters / self._job.size
        if payload * (expansion if isinstance(message, msg.VectorMessage) else 1) >= MIN_BULK_BYTES:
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
        self.at(seconds + source.device.delay(target.device), arrive)
        return seconds

    def _send_next(self, source: Machine) -> None:
        """Send one piece of the next large message, shards first, skipping unstarted parts of abandoned attempts."""
        source.sending = False
        while source.alive and source.waiting and not source.sending:
            transfer = next((each for each in source.waiting if isinstance(each.message, msg.Shard)), source.waiting[0])
            source.waiting.remove(transfer)
            message, target = transfer.message, transfer.target
            if (
                transfer.rest == transfer.size
                and isinstance(message, msg.ResultPart)
                and _outdated(message, source.member)
            ):
                source.left.pop(_key(message, target.name), None)
                continue
            if transfer.rest == transfer.size and isinstance(message, msg.CommittedEntries):
                begun = ev.ReceivingEntries(source.name, transfer.size)
                self.at(source.device.delay(target.device), partial(self._feed, target, begun))
            piece = min(PIECE, transfer.rest)
            transfer.rest -= piece
            source.sending = True
            seconds = self._send(source, target, message, piece, large=True, last=not transfer.rest)
            self.at(seconds, partial(self._send_next, source))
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
        if isinstance(message, msg.CommittedEntries):
            source.left.pop(key, None)
        self.at(through - self.now, partial(self._feed, target, ev.Received(source.name, message)))

    def _header(self, message: msg.Message) -> int:
        """Return the encoded size without the payload, cached across the recipients of a broadcast."""
        if message is not self._newest:
            body, payload = msg.encode(message, FP32)
            _, long = msg.decode_body(body, sum(map(len, payload)), lambda out: io.BytesIO(payload[0]).readinto(out))
            encode_header(1, MessageHeader(MessageType.ONE_WAY, PROTOCOL, 0, body, 0))
            self._newest, self._size = message, len(body) + long + OVERHEAD
        return self._size

    def _payload(self, message: msg.Message) -> int:
        if isinstance(message, msg.VectorMessage):
            return round(len(message.payload) / SIZE * self._job.size)
        if isinstance(message, msg.Chunk):
            return sum(map(len, message.payload))
        if isinstance(message, msg.CommittedEntries):
            results, records = divmod(sum(map(len, message.payload)), VECTOR)
            return results * self._job.size + records
        return 0

    # member events and actions

    def _feed(self, machine: Machine, event: ev.MemberEvent) -> None:
        if not machine.alive:
            return
        for action in machine.member.handle(event, self.now):
            if isinstance(action, ev.Send):
                self._transmit(machine, action)
            elif isinstance(action, ev.Sum):
                total: VectorSlice = reduce_shard(action, FP32)
                self.at(0.0, partial(self._feed, machine, ev.Summed(action, total)))
            else:
                self._work(machine, action)
        wake = machine.member.wake_at
        if wake != machine.woken_for:
            machine.woken_for = wake
            self.at(max(1e-4, wake - self.now), partial(self._tick, machine, wake))

    def _tick(self, machine: Machine, wake: float) -> None:
        if machine.woken_for == wake:
            machine.woken_for = float("inf")
            self._feed(machine, ev.Tick())

    def _work(self, machine: Machine, action: ev.Action) -> None:
        """Simulate a workload call. Calls on one machine run sequentially."""
        match action:
            case ev.RequestPlan(step, members, telemetry):
                event: ev.MemberEvent = ev.Planned(step, self._plan(step, members, telemetry))
                seconds = 0.0
            case ev.RequestContribution(step, ranges):
                samples = sum(stop - start for start, stop in ranges)
                seconds = samples * machine.device.per_sample
                work = Contribution(self._vector.values, samples, Telemetry(samples, max(seconds, 1e-6)))
                event = ev.Contributed(step, ranges, work, self._vector, machine.member.context.state_digest)
            case ev.Apply(committed):
                machine.step = committed.step + 1
                self._note(committed.record.contributors, committed.record.samples, committed.step)
                event, seconds = ev.Applied(committed.step, state_digest(committed.step + 1)), 0.0
            case ev.RequestSnapshot():
                event, seconds = ev.SnapshotTaken(machine.step, self._state), 0.0
            case ev.Restore(step, _):
                machine.step = step
                event, seconds = ev.Restored(step, state_digest(step)), 0.0
            case ev.Send() | ev.Sum():
                return
        machine.busy_until = max(machine.busy_until, self.now) + seconds
        self.at(machine.busy_until - self.now, partial(self._feed, machine, event))

    def _plan(self, step: int, members: tuple[str, ...], telemetry: Mapping[str, Telemetry]) -> dict[str, Ranges]:
        total = self._job.samples * self._members
        shares = self._planner.plan(GlobalBatch(total), members, telemetry)
        ends = itertools.accumulate(shares.values(), initial=step * total)
        return {
            name: ((start, start + share),) if share else ()
            for (name, share), start in zip(shares.items(), ends, strict=False)
        }

    def _note(self, contributors: tuple[str, ...], samples: tuple[int, ...], step: int) -> None:
        if step < len(self.steps):
            return
        computed = sum(
            count * self.machines[name].device.per_sample for name, count in zip(contributors, samples, strict=True)
        )
        self.steps.append(Step(self.now, len(contributors), computed))

    def at(self, delay: float, action: Callable[[], None]) -> None:
        """Call `action` after `delay` seconds of virtual time."""
        heapq.heappush(self._queue, (self.now + delay, next(self._order), action))


def name_of(place: int) -> str:
    """Return a fake peer ID of realistic length."""
    return f"12D3KooW{place:044d}"


def state_digest(step: int) -> bytes:
    """Return the digest of the state before `step`."""
    return hashlib.sha256(step.to_bytes(8, "big")).digest()


def _outdated(part: msg.ResultPart, member: Member) -> bool:
    """Return whether the sender has moved past the part's attempt."""
    if member.log is None or member.slot is None or member.slot.reduction is None or part.height != member.log.height:
        return member.log is None or part.view != member.log.view.number
    return part.attempt < member.slot.reduction.plan.attempt


def _key(message: msg.Message, to: str) -> object:
    """Return the key that deduplicates in-flight messages, as in `allreduce.runtime.send_queue`."""
    match message:
        case msg.Shard():
            return to, message.commitment.step, message.start
        case msg.ResultPart():
            return to, message.height, message.view, message.attempt, message.owner, message.spec_id
        case msg.StagedResult():
            return to, message.height, message.view, message.record.attempt
        case msg.CommittedEntries():
            return to, msg.CommittedEntries
        case _:
            return None
