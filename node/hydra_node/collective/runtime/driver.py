"""A member of a swarm on real sockets.

    collective = Collective(node, identity, swarm_id, workload, Options(min_members=3))
    await collective.run(until_step=1000, eject=is_banned)

`node` is a running `PeerNode`, `identity` the same peer's key, `swarm_id` any bytes that name the job alike for
everyone, `workload` the training (`collective.workload.Workload`) at its state before step 0. `run` finds the others
through the DHT, forms or joins the swarm, and returns when step `until_step` - 1 is applied here and nobody needs this
member to catch up, or after `leave()`. `eject(peer)` says whether the job's rules shut a peer out; it is asked often
and must answer at once from memory, like `rule`, which says who took over. One collective for one swarm on one node.

The protocol itself is in `member.Member`; here are only sockets, clock and the calls to the workload.
"""

import asyncio
import contextlib
import hashlib
import logging
import time
from collections.abc import Callable, Sequence
from contextvars import copy_context

import msgspec

from hydra_node.collective.errors import EjectedError, MalformedMessageError
from hydra_node.collective.member import Member
from hydra_node.collective.membership.takeover import Standing
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.events import Role
from hydra_node.collective.protocol.keys import IdentityKeys
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import View
from hydra_node.collective.protocol.ruling import Rule, no_chain
from hydra_node.collective.protocol.workload import CommittedStep, Workload
from hydra_node.collective.runtime import validation
from hydra_node.collective.runtime.result_buffer import ResultBuffer, add_up
from hydra_node.collective.runtime.send_queue import Outbox
from hydra_node.collective.runtime.status_log import Waiting
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.error_feedback import Feedback
from hydra_node.collective.tensor.packing import count_packed, unpacked
from hydra_node.collective.tensor.piece import measure
from hydra_node.logs import about
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.bulk.stream import Payload
from hydra_node.p2p.bulk.transport import Bulk
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.p2p.transport.upload_scheduler import Uploads

log = logging.getLogger(__name__)

PRESENCE_TTL = 120.0
SEARCH_SECONDS = 0.25
LONGEST_SEARCH_SECONDS = 5.0
"""Once searches are so far apart the owner of the machine is told, once, what this member waits for."""
LINGER_SECONDS = 30.0
PARTING_SECONDS = 10.0
SMALL = 64 * 1024
"""Payloads up to so many bytes are hashed on the event loop: a thread would cost more."""

OnCommit = Callable[[CommittedStep], None]


class Collective:
    """See the module. `on_commit` is called after each step is applied; it must return at once.

    Development networks have a `member_class` that cheats.
    """

    def __init__(
        self,
        node: PeerNode,
        identity: Identity,
        swarm_id: bytes,
        workload: Workload,
        options: Options | None = None,
        *,
        on_commit: OnCommit | None = None,
        rule: Rule = no_chain,
        uploads: Uploads | None = None,
        member_class: type[Member] = Member,
    ) -> None:
        self._node = node
        self._identity = identity
        self._swarm = swarm_id
        self._workload = workload
        self._options = options or Options()
        self._on_commit = on_commit
        self._rule = rule
        self._uploads = uploads
        self._member_class = member_class
        name = hashlib.sha256(swarm_id).hexdigest()
        self._protocol = f"collective/1/{name}"
        self._key = f"swarm/{name}"
        self._eject: Callable[[str], bool] = lambda peer: False
        self._member: Member | None = None
        self._outbox: Outbox | None = None
        self._work: asyncio.Queue[ev.Action] = asyncio.Queue()
        self._landing = ResultBuffer()
        self._codec = CODECS[self._options.codec]
        self._feedback = Feedback(self._codec)
        self._still = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: asyncio.TaskGroup | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._changed = asyncio.Event()
        self._role = Role.FORMING
        self._stopped = self._lost = False
        self._waiting = Waiting()
        self._context = copy_context()

    # what others may ask

    @property
    def lineage(self) -> Sequence[Entry]:
        """The committed views from the first one on, each with its certificate: what proves later certificates."""
        return () if self._member is None or self._member.log is None else tuple(self._member.log.lineage)

    @property
    def role(self) -> Role:
        """What this member is doing; `Role.WAITING` while the swarm lacks a majority."""
        return self._role

    @property
    def view(self) -> View | None:
        """The view in force, once there is one."""
        return None if self._member is None or self._member.log is None else self._member.log.view

    @property
    def standing(self) -> Standing:
        """Where this member stands, for those who think of taking over."""
        known = None if self._member is None else self._member.log
        return Standing(known.view.epoch, known.height, self._role) if known is not None else Standing(0, 0, self._role)

    async def kept(self) -> msg.Buffers | None:
        """The workload's state with the proof of its place, for `run` in a later process; None if there is no swarm."""
        async with self._still:
            step, state = await self._workload.state()
        own = None if self._member is None else self._member.log
        border = None if own is None else own.border(step)
        return None if own is None or border is None else msg.pack_state(own.proof(border), state)

    def leave(self) -> None:
        """Leave after the current step: the others agree on a view without this member, then `run` returns."""
        if self._member is not None:
            self._feed(ev.LeaveRequested())

    async def run(
        self, until_step: int, eject: Callable[[str], bool] = lambda peer: False, kept: Buffer | None = None
    ) -> None:
        """Takes part until `until_step` steps are applied or this member has left.

        `kept` is what an earlier process had from `kept()`: if all members were gone meanwhile the training goes on
        from there.
        Raises EjectedError if `eject` says so of this member itself, and whatever the workload raises.
        """
        self._eject = eject
        about(step=lambda: self._member.log.step if self._member and self._member.log else None)
        self._context = copy_context()
        me = self._node.peer_id
        self._member = self._member_class(
            me,
            time.time_ns(),
            self._swarm,
            IdentityKeys(self._identity),
            self._options,
            is_banned=eject,
            until=until_step,
            rule=self._rule,
            outlook=self._workload.outlook,
        )
        undo = [self._node.handle(self._protocol, self._receive), self._node.on_disconnect(self._disconnected)]
        self._loop = asyncio.get_running_loop()
        payloads = Bulk.start(self._node, f"{self._protocol}/payloads", self._read, encrypted=self._options.encrypted)
        try:
            async with payloads as bulk, asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                self._outbox = Outbox(
                    self._node,
                    self._protocol,
                    bulk,
                    tasks,
                    codec=self._codec,
                    on_unreachable=self._unreachable,
                    uploads=self._uploads,
                )
                running = [tasks.create_task(self._search()), tasks.create_task(self._labour())]
                self._feed(ev.Tick() if kept is None else ev.Kept(kept))
                kept = None  # as large as the state, which may soon be another one
                try:
                    await self._until_done(until_step)
                finally:
                    for task in running:
                        task.cancel()
                    self._outbox.close()
        except ExceptionGroup as group:
            if len(group.exceptions) == 1:
                raise group.exceptions[0] from None
            raise
        finally:
            self._stopped = True
            for each in undo:
                each()
            if self._timer is not None:
                self._timer.cancel()
            self._node.dht.withdraw(self._key)

    # the member and its clock

    def _feed(self, event: ev.Event) -> None:
        if self._member is None or self._stopped or self._outbox is None:
            return
        now = asyncio.get_running_loop().time()
        # In the run's own context, whatever brought the event: its log lines name the job and the step.
        for action in self._context.run(self._member.handle, event, now):
            if isinstance(action, ev.Send):
                self._outbox.send(PeerId(action.to), action.message)
            elif isinstance(action, ev.Sum):
                assert self._tasks is not None
                self._tasks.create_task(self._add_up(action))
            elif isinstance(action, ev.AskState):
                assert self._tasks is not None
                self._tasks.create_task(self._hand_over())
            else:
                self._work.put_nowait(action)
        if self._member.role is not self._role:
            self._role = self._member.role
            log.info("this member is now: %s", self._role.value)
            self._waiting.role_changed(self._member)
        self._set_timer(self._member.wake_at)
        self._changed.set()

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            if at == self._timer_at and not self._timer.cancelled():
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = asyncio.get_running_loop().call_at(at, self._tick)

    def _tick(self) -> None:
        self._timer_at = float("inf")
        self._feed(ev.Tick())

    async def _until_done(self, until_step: int) -> None:
        """Waits for the end; then stays a while for those who still need this member."""
        loop = asyncio.get_running_loop()
        ends: float | None = None
        member = self._member
        assert member is not None
        while True:
            self._changed.clear()
            if self._role is Role.LEFT:
                return
            if self._role is Role.EJECTED:
                # it still votes for the view without itself: the others may need its vote to go on
                ends = ends if ends is not None else loop.time() + PARTING_SECONDS
                if loop.time() >= ends or not member.in_view:
                    raise EjectedError(
                        f"this peer is shut out of the swarm after step {member.log.step if member.log else 0}",
                        remedy="see the job's events for the reason",
                    )
            elif member.done:
                ends = ends if ends is not None else loop.time() + LINGER_SECONDS
                if loop.time() >= ends or not member.needed_by(loop.time()):
                    log.info("%d steps are done", until_step)
                    return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(ends):
                    await self._changed.wait()

    # the network

    async def _receive(self, peer: PeerId, message: Message) -> None:
        """A handler of the node; raises MalformedMessageError, which the peer is told."""
        if self._eject(peer):
            return
        try:
            if len(message.payload) > SMALL:
                decoded = await asyncio.to_thread(msg.decode, message.body, message.payload, self._codec)
            else:
                decoded = msg.decode(message.body, message.payload, self._codec)
        except MalformedMessageError:
            self._feed(ev.Unreadable(peer))
            raise
        self._feed(ev.Received(peer, decoded))

    def _read(self, peer: PeerId, header: bytes, payload: Payload) -> None:
        """Takes a large payload, in a thread: straight into its place, hashing each chunk as it comes."""
        message = msg.decode_body(header)
        if self._eject(peer):
            return
        if isinstance(message, msg.Measured):
            codec = msg.form(message, self._codec)
            length = count_packed(payload.size, message.size, codec)
            if isinstance(message, msg.Part) and not message.unfinished:
                place = ev.Place(message.height, message.view, message.attempt, message.size, message.start)
                numbers = self._landing.take(place, length)
            else:
                numbers = self._landing.buffers.take(length)
            norms = isinstance(message, msg.Shard)
            measured = measure(numbers, message.size, unpacked(payload.read_into, codec), norms=norms)
            message = msgspec.structs.replace(message, payload=measured)
        elif isinstance(message, msg.Packed):
            message = msgspec.structs.replace(message, payload=(payload.read(),))
        assert self._loop is not None
        self._loop.call_soon_threadsafe(self._feed, ev.Received(peer, message))

    async def _add_up(self, work: ev.Sum) -> None:
        take = self._landing.buffers.take
        numbers = take(work.length) if work.unfinished else self._landing.take(work.place, work.length)
        total = await asyncio.to_thread(add_up, work, numbers, self._codec)
        self._feed(ev.Summed(work, total))

    def _disconnected(self, peer: PeerId) -> None:
        def tell() -> None:
            # a connection that was only replaced is there again by now
            if peer not in self._node.peers:
                self._feed(ev.PeerDown(peer))

        asyncio.get_running_loop().call_soon(tell)

    def _unreachable(self, peer: PeerId) -> None:
        if peer not in self._node.peers:
            self._feed(ev.PeerDown(peer))

    async def _search(self) -> None:
        """Says in the DHT that this peer is in the swarm, and looks for others who say so."""
        address = str(self._node.address).encode()
        published = False
        pause = SEARCH_SECONDS
        while True:
            try:
                if not published:
                    await self._node.dht.publish(self._key, address, PRESENCE_TTL)
                    published = True
                records = await self._node.dht.find(self._key)
            except PeerError as error:
                log.warning("the search for members failed: %s", error)
                records = []
            found = []
            for record in records:
                with contextlib.suppress(PeerError, UnicodeDecodeError):
                    where = PeerAddress.parse(record.value.decode())
                    if where.peer_id == record.publisher and where.peer_id != self._node.peer_id:
                        self._node.learn([where])
                        found.append(where.peer_id)
            allowed = tuple(peer for peer in found if not self._eject(peer))
            if allowed:
                self._feed(ev.Discovered(allowed))
            await asyncio.sleep(pause)
            pause = min(LONGEST_SEARCH_SECONDS, 1.5 * pause)
            if pause == LONGEST_SEARCH_SECONDS and self._member is not None:
                self._waiting.newcomer(self._member, len(allowed))

    # the workload

    async def _hand_over(self) -> None:
        """Takes the state for one that catches up, beside the computation of the next gradient."""
        async with self._still:
            step, state = await self._workload.state()
        self._feed(ev.StateTaken(step, state))

    async def _labour(self) -> None:
        """Does what the member asks of the workload, one thing after the other."""
        while True:
            action = await self._work.get()
            self._feed(await self._perform(action))

    async def _restore(self, step: int, state: memoryview) -> ev.Event:
        """Whatever is wrong with a state is the fault of the peer that gave it."""
        try:
            digest = await self._workload.restore(step, state) or b""
        except Exception:
            # a stranger's bytes in anybody's workload: no list of errors would be complete
            log.warning("a state before step %d cannot be taken over", step, exc_info=True)
            self._lost = True
            return ev.NotRestored()
        self._lost = False
        return ev.Restored(step, digest, self._workload.outlook)

    async def _perform(self, action: ev.Action) -> ev.Event:
        workload = self._workload
        match action:
            case ev.AskPlan(step, members, telemetry):
                return ev.Planned(step, validation.plan(workload.plan(step, members, telemetry), step))
            case ev.AskContribution(step, ranges):
                contribution = validation.contribution(await workload.contribute(step, ranges), step)
                self._landing.size = len(contribution.vector)
                measured = await asyncio.to_thread(self._feedback.rounded, contribution.vector, contribution.samples)
                return ev.Contributed(step, ranges, contribution, measured)
            case ev.Apply() if self._lost:
                return ev.NotRestored()
            case ev.Apply(committed):
                self._feedback.settle(counted=len(committed.contribution) > 0)
                async with self._still:
                    digest = await workload.apply(committed)
                if self._on_commit is not None:
                    self._on_commit(committed)
                return ev.Applied(committed.step, digest, workload.outlook)
            case ev.Restore(step, state):
                async with self._still:
                    return await self._restore(step, memoryview(state))
            case ev.Send() | ev.Sum() | ev.AskState():
                raise AssertionError("this is no work for the workload")
