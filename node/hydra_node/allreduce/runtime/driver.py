"""Runs the protocol of `member.Member` with asyncio: it supplies the sockets and timers, and calls the training code.

options = CollectiveOptions(min_members=3)
collective = Collective(node, identity, swarm_id, workload, options, policy=TRUSTED_PEERS)
await collective.run(until_step=1000, eject=is_banned)
"""

import asyncio
import contextlib
import io
import logging
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Sequence
from contextvars import copy_context
from functools import partial

import msgspec
import numpy as np

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.commit_proof import IdentityKeys
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import MemberRole, Sum
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import MembershipPolicy
from hydra_node.allreduce.core.record import MembershipView, Ranges
from hydra_node.allreduce.core.workload import CommittedStep, Contribution, Workload
from hydra_node.allreduce.errors import CollectiveError, EjectedError, MalformedMessageError
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.rendezvous import Rendezvous
from hydra_node.allreduce.runtime.send_queue import SendQueue
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import (
    CODECS,
    Codec,
    VectorSlice,
    count_packed,
    hash_slice,
    make_unpacker,
    quantize,
    rounding_key,
)
from hydra_node.allreduce.tensor.vectors import DTYPE, Vector
from hydra_node.p2p.bulk.stream import InboundPayload
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.tasks import race
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.p2p.transport.upload_scheduler import UploadScheduler
from hydra_node.system.logs import bind_context

log = logging.getLogger(__name__)


def reduce_shard(work: Sum, codec: Codec) -> VectorSlice:
    """Compute the weighted sum of one slice of the members' gradients, and quantize and hash it.

    The result has the same bits on every machine.
    """
    chunk_length = vectors.chunk_length(work.size)

    def fill(chunk: Vector, at: int) -> None:
        parts = [chunks[at // chunk_length] for chunks in work.contributions]
        vectors.sum_into(chunk, parts, work.weights)
        codec.round(chunk, (rounding_key(work.step), work.start + at))

    return hash_slice(np.empty(work.length, DTYPE), work.size, fill)


MIN_DISCOVERY_SECONDS = 0.25
MAX_DISCOVERY_SECONDS = 5.0
"""The longest pause between two searches for other members. On reaching it, a peer logs what it is waiting for."""
LINGER_SECONDS = 30.0
EJECTION_GRACE_SECONDS = 10.0
MAX_INLINE_BYTES = 64 * 1024
"""The largest message payload that is decoded and hashed on the event loop, where a thread would cost more."""

OnCommit = Callable[[CommittedStep], None]


def _step_of(reference: weakref.ref[Member]) -> int | None:
    member = reference()
    return member.log.step if member is not None and member.log else None


class Collective:
    """A fault-tolerant all-reduce: it averages gradients with a swarm's other peers, which may join, leave or crash.

    Use one instance per swarm and node, and call `run`.

    Args:
        node: The running peer node.
        identity: The node's signing key.
        swarm_id: The job's identifier, identical on all members. Only peers that know it can reach the swarm.
        workload: The training code, at the state before the first step.
        options: Limits and timeouts; defaults to `CollectiveOptions()`.
        on_commit: Called after each step is applied. Must not block.
        policy: A `Roster` if the members do not trust each other, and else `TRUSTED_PEERS`. Identical on all members.
        may_start: Returns whether a step may begin. Until then this member neither plans, computes nor votes for it,
            and does everything else as usual. Polled at least once per heartbeat; must not block.
        fetch: Downloads the samples at some ranges before the workload computes with them, and returns whether all have
            arrived. It is called again until they have, or until the swarm goes on without this member's batch.
        absent_are_gone: Returns whether a swarm that has lost its majority may continue without the absent members.
        uploads: The scheduler that shares this node's uplink among large uploads.
        member_class: The state machine to run; tests substitute adversarial ones.
    """

    def __init__(
        self,
        node: PeerNode,
        identity: Identity,
        swarm_id: bytes,
        workload: Workload,
        options: CollectiveOptions | None = None,
        *,
        on_commit: OnCommit | None = None,
        policy: MembershipPolicy,
        may_start: Callable[[int], bool] = lambda step: True,
        fetch: Callable[[Ranges], Coroutine[None, None, bool]] | None = None,
        absent_are_gone: Callable[[], bool] = lambda: False,
        uploads: UploadScheduler | None = None,
        member_class: type[Member] = Member,
    ) -> None:
        self._node = node
        self._workload = workload
        self._options = options or CollectiveOptions()
        self._on_commit = on_commit
        self._uploads = uploads
        self._rendezvous = Rendezvous(node, swarm_id)
        self._protocol = self._rendezvous.protocol
        self._context = Context(
            node.peer_id,
            time.time_ns(),
            swarm_id,
            IdentityKeys(identity),
            self._options,
            policy=policy,
            may_start=may_start,
            absent_are_gone=absent_are_gone,
        )
        self._member = member_class(self._context)
        self._send_queue: SendQueue | None = None
        self._fetch = fetch
        self._work: asyncio.Queue[ev.Action] = asyncio.Queue()
        self._codec = CODECS[self._options.codec]
        quantize(np.zeros(1, DTYPE), self._codec, 0)  # compiles the codec, which later would delay heartbeats
        self._state_lock = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: asyncio.TaskGroup | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._changed = asyncio.Event()
        self._leaving = asyncio.Event()
        self._role = MemberRole.FORMING
        # Only the task that runs the workload changes these, so they describe the state that its next call will see.
        self._has_state = True
        self._state_digest = b""
        self._status_log = StatusLog()
        self._log_context = copy_context()

    # public API

    @property
    def view_entries(self) -> Sequence[Entry]:
        """All log entries that have changed the swarm's members so far.

        They are needed to verify the votes for a step.
        """
        return () if self._member.log is None else tuple(self._member.log.view_entries)

    @property
    def role(self) -> MemberRole:
        """Where this peer stands in the swarm, such as `MemberRole.WAITING` while a majority is missing."""
        return self._role

    @property
    def view(self) -> MembershipView | None:
        """The swarm's current list of members, or None until this peer has founded or found the swarm."""
        return None if self._member.log is None else self._member.log.view

    async def checkpoint(self) -> msg.Buffers | None:
        """Serialize the training state, with the log entries that prove its position in the swarm's log.

        Returns:
            Buffers to concatenate and pass to `run` after a restart, or None if the log has no position for the state.
        """
        async with self._state_lock:
            step, state = await self._workload.state()
        commit_point = None if self._member.log is None else self._member.log.commit_point(step)
        if self._member.log is None or commit_point is None:
            return None
        return msg.pack_state(self._member.log.proof(commit_point), state)

    def leave(self) -> None:
        """Cancel the gradient that is being computed, and ask the other members to go on without this one.

        `run` returns once they have committed its removal, which takes a few round trips at any point in a step, or
        once all members are leaving. Until then this member votes, so that a swarm of two keeps its majority.
        """
        self._leaving.set()
        self._feed(ev.LeaveRequested())

    async def run(
        self,
        until_step: int,
        eject: Callable[[str], bool] = lambda peer: False,
        checkpoint: Buffer | None = None,
        state_digest: bytes = b"",
        has_state: bool = True,
    ) -> None:
        """Discover peers through the DHT, found or join the swarm, and train until the last step or a call of `leave`.

        Exceptions from the workload propagate. After the last step, the call lingers while peers catch up.

        Args:
            until_step: The total number of steps to apply.
            eject: Returns whether a peer ID is banned from the job. Called frequently; must not block.
            checkpoint: The output of `checkpoint()` in a previous process, to resume from if all members have failed.
            state_digest: The digest of the workload's initial state. Without it, the first step's state is not checked.
            has_state: If False, the workload's state is unusable. Unless `checkpoint` replaces it, this peer founds no
                swarm, but downloads a snapshot from one that exists.

        Raises:
            EjectedError: `eject` returns True for this peer.
            CollectiveError: The policy is a `Roster`, and the initial state has no `state_digest`.
        """
        context = self._context
        if has_state and not state_digest and not context.policy.accepts_unknown_state:
            raise CollectiveError("the initial state has no digest", remedy="pass state_digest or has_state=False")
        context.until = until_step
        context.is_banned = eject
        context.state_digest = self._state_digest = state_digest
        context.synced = self._has_state = has_state
        context.constraints = self._workload.constraints if has_state else None
        # Timers and connections inherit the context and outlast the swarm. They must not keep its vectors alive.
        bind_context(step=partial(_step_of, weakref.ref(self._member)))
        self._log_context = copy_context()
        undo = [self._node.handle(self._protocol, self._receive), self._node.on_disconnect(self._disconnected)]
        self._loop = asyncio.get_running_loop()
        payloads = BulkTransport(
            self._node,
            f"{self._protocol}/payloads",
            self._read,
            encrypted=self._options.encrypted,
            uploads=self._uploads,
            is_banned=eject,
        )
        try:
            async with payloads as bulk, asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                self._send_queue = SendQueue(
                    self._node, self._protocol, bulk, tasks, codec=self._codec, on_unreachable=self._unreachable
                )
                running = [tasks.create_task(self._discover()), tasks.create_task(self._run_workload())]
                self._feed(ev.Tick() if checkpoint is None else ev.CheckpointLoaded(checkpoint))
                checkpoint = None  # Release the state-sized buffer.
                try:
                    await self._until_done(until_step)
                finally:
                    self._tasks = None
                    for task in running:
                        task.cancel()
                    self._send_queue.close()
        except ExceptionGroup as group:
            # Callers expect the workload's own error, and not the group in which the task group has wrapped it.
            if len(group.exceptions) == 1:
                raise group.exceptions[0] from None
            raise
        finally:
            for each in undo:
                each()
            if self._timer is not None:
                self._timer.cancel()
            self._rendezvous.withdraw()

    # state machine and timers

    def _feed(self, event: ev.MemberEvent) -> None:
        if self._tasks is None or self._send_queue is None:  # not running
            return
        now = asyncio.get_running_loop().time()
        # Use the contextvars of `run` for every event source, so that log lines carry the job and step.
        for action in self._log_context.run(self._member.handle, event, now):
            if isinstance(action, ev.Send):
                self._send_queue.send(PeerId(action.to), action.message)
            elif isinstance(action, ev.Sum):
                self._tasks.create_task(self._reduce_shard(action))
            elif isinstance(action, ev.RequestSnapshot):
                self._tasks.create_task(self._take_snapshot())
            else:
                self._work.put_nowait(action)
        if self._member.role is not self._role:
            self._role = self._member.role
            log.info("role changed: %s", self._role.value)
            self._status_log.role_changed(self._member)
        self._set_timer(self._member.wake_at)
        self._changed.set()

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            if at == self._timer_at:
                return
            self._timer.cancel()
        self._timer_at = at  # uvloop returns a handle without `when` for a time that has passed
        self._timer = asyncio.get_running_loop().call_at(at, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self._feed(ev.Tick())

    async def _until_done(self, until_step: int) -> None:
        """Wait for the last step, then linger for peers that are still catching up."""
        loop = asyncio.get_running_loop()
        deadline: float | None = None
        member = self._member
        assert self._send_queue is not None
        while True:
            self._changed.clear()
            if self._role is MemberRole.LEFT:
                # The others may need this member's last vote to commit the view without it.
                await self._send_queue.flush(self._options.failure_timeout)
                return
            if self._role is MemberRole.EJECTED:
                # Keep voting for the view change that removes this member: the quorum may depend on it.
                deadline = deadline or loop.time() + EJECTION_GRACE_SECONDS
                if loop.time() >= deadline or not member.replica.is_member:
                    await self._send_queue.flush(self._options.failure_timeout)
                    raise EjectedError(
                        f"this peer was ejected from the swarm after step {member.log.step if member.log else 0}",
                        remedy="see the job's events for the reason",
                    )
            elif member.done:
                deadline = deadline or loop.time() + LINGER_SECONDS + self._options.grace
                if loop.time() >= deadline or not member.is_needed:
                    log.info("finished %d steps", until_step)
                    return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self._changed.wait()

    # network

    async def _receive(self, peer: PeerId, message: Message) -> None:
        """Handle a message from the node. A MalformedMessageError is reported back to the sender."""
        if self._context.is_banned(peer):
            bare, _ = msg.decode_body(message.body, len(message.payload), io.BytesIO(message.payload).readinto)
            # The view change that removes a peer may need its vote.
            if not isinstance(bare, msg.RecordVote | msg.Promise):
                return
        try:
            if len(message.payload) > MAX_INLINE_BYTES:
                decoded = await asyncio.to_thread(msg.decode, message.body, message.payload, self._codec)
            else:
                decoded = msg.decode(message.body, message.payload, self._codec)
        except MalformedMessageError:
            self._feed(ev.Malformed(peer))
            raise
        self._feed(ev.Received(peer, decoded))

    def _read(self, peer: PeerId, header: bytes, payload: InboundPayload) -> None:
        """Read a large payload into its final buffer, hashing each chunk on arrival. Runs in a worker thread."""
        assert self._loop is not None
        message, used = msg.decode_body(header, payload.size, payload.read_into)
        if self._context.is_banned(peer):
            return
        if isinstance(message, msg.VectorMessage):
            size = self._workload.constraints.size
            # The sender names the size, so it is checked before any memory is allocated for it.
            if 0 < size < message.size:
                raise MalformedMessageError(f"a vector has {message.size} elements", expected=f"at most {size}")
            length = count_packed(payload.size - used, message.start, message.size, self._codec)
            measured = hash_slice(np.empty(length, DTYPE), message.size, make_unpacker(payload.read_into, self._codec))
            message = msgspec.structs.replace(message, payload=measured)
        elif isinstance(message, msg.BytesMessage):
            if isinstance(message, msg.CommittedEntries):
                self._loop.call_soon_threadsafe(self._feed, ev.ReceivingEntries(peer, payload.size))
            message = msgspec.structs.replace(message, payload=(payload.read(),))
        self._loop.call_soon_threadsafe(self._feed, ev.Received(peer, message))
        if payload.size < MAX_INLINE_BYTES:
            # This thread reads small messages faster than the loop handles them, and the loop's queue has no limit.
            handled = threading.Event()
            self._loop.call_soon_threadsafe(handled.set)
            handled.wait(self._options.failure_timeout)

    async def _reduce_shard(self, work: ev.Sum) -> None:
        # Summing and hashing a large slice takes long enough to delay heartbeats, so it must not run on the event loop.
        total = await asyncio.to_thread(reduce_shard, work, self._codec)
        self._feed(ev.Summed(work, total))

    def _disconnected(self, peer: PeerId) -> None:
        # A connection that was merely replaced is registered again by the time of this call.
        asyncio.get_running_loop().call_soon(self._unreachable, peer)

    def _unreachable(self, peer: PeerId) -> None:
        if peer not in self._node.peers:
            self._feed(ev.PeerDown(peer))

    async def _discover(self) -> None:
        """Announce this peer in the DHT and poll for other members, unless the swarm needs no lookups from it."""
        backoff = MIN_DISCOVERY_SECONDS
        while True:
            if self._rendezvous.is_announced and self._member.is_settled:
                await asyncio.sleep(self._options.heartbeat_interval)
                continue
            allowed = tuple(peer for peer in await self._rendezvous.find() if not self._context.is_banned(peer))
            self._feed(ev.Discovered(allowed))
            await asyncio.sleep(backoff)
            backoff = min(MAX_DISCOVERY_SECONDS, 1.5 * backoff)
            if backoff == MAX_DISCOVERY_SECONDS:
                self._status_log.explain_wait(self._member, len(allowed))

    # workload

    async def _take_snapshot(self) -> None:
        """Take a snapshot for a learner, concurrently with the next gradient computation."""
        async with self._state_lock:
            step, state = await self._workload.state()
        self._feed(ev.SnapshotTaken(step, state))

    async def _run_workload(self) -> None:
        """Run workload actions sequentially."""
        while True:
            action = await self._work.get()
            if isinstance(action, ev.RequestContribution) and not await self._await_samples(action.ranges):
                continue  # to the others, this member is a straggler, whose samples they retry
            self._feed(await self._perform(action))

    async def _await_samples(self, ranges: Ranges) -> bool:
        """Fetch a local batch, and return whether it is still worth computing."""
        if self._fetch is None:
            return True
        # A further action means that the step was committed or planned anew, so the batch would not be paid.
        has_ended = False
        while self._work.empty() and not has_ended:
            has_ended = await race(self._leaving.wait(), self._fetch(ranges))
        return self._work.empty() and not self._leaving.is_set()

    async def _restore(self, step: int, state: memoryview) -> ev.MemberEvent:
        """Restore a snapshot, attributing any failure to its donor."""
        try:
            digest = await self._workload.restore(step, state) or b""
        except Exception:
            # Untrusted bytes in user code can raise anything.
            log.warning("failed to restore the snapshot before step %d", step, exc_info=True)
            self._has_state = False
            return ev.RestoreFailed()
        self._has_state = True
        self._state_digest = digest
        return ev.Restored(step, digest, self._workload.constraints)

    def _measure(self, contribution: Contribution, key: int) -> VectorSlice:
        vector = contribution.vector if contribution.is_quantized else quantize(contribution.vector, self._codec, key)
        return hash_slice(vector, len(vector))

    async def _perform(self, action: ev.Action) -> ev.MemberEvent:
        workload = self._workload
        match action:
            case ev.RequestPlan(step, members, telemetry):
                return ev.Planned(step, workload.plan(step, members, telemetry))
            case ev.RequestContribution(step, ranges):
                # A member that leaves may still have to vote for a step, and cannot until it has applied those before.
                contribution = await race(self._leaving.wait(), workload.contribute(step, ranges))
                if not isinstance(contribution, Contribution):
                    return ev.Tick()
                measured = await asyncio.to_thread(self._measure, contribution, rounding_key(step, ranges))
                return ev.Contributed(step, ranges, contribution, measured, self._state_digest)
            case ev.Apply() if not self._has_state:
                return ev.RestoreFailed()
            case ev.Apply(committed):
                async with self._state_lock:
                    self._state_digest = await workload.apply(committed)
                if self._on_commit is not None:
                    self._on_commit(committed)
                return ev.Applied(committed.step, self._state_digest, workload.constraints)
            case ev.Restore(step, state):
                async with self._state_lock:
                    return await self._restore(step, memoryview(state))
            case ev.Send() | ev.Sum() | ev.RequestSnapshot():
                raise AssertionError(f"{type(action).__name__} is not a queued workload action")


class StatusLog:
    """Warns the user when a swarm loses or regains its majority, and says once why a peer is still waiting to join."""

    def __init__(self) -> None:
        self._stalled = False
        self._explained: set[MemberRole] = set()

    def role_changed(self, member: Member) -> None:
        """Log a warning if the member's new role means that training has paused for lack of a majority, or resumed."""
        if member.role is MemberRole.WAITING and not self._stalled and not member.done:
            self._stalled = True
            hint = "; if they are gone for good, see Swarm.take_over" if member.context.policy.allows_takeover else ""
            log.warning("quorum lost: training is paused; missing: %s%s", ", ".join(member.missing), hint)
        elif member.role is MemberRole.MEMBER and self._stalled:
            self._stalled = False
            log.warning("quorum restored: training resumes")

    def explain_wait(self, member: Member, found: int) -> None:
        """Log why the peer has not joined a swarm yet, once for each reason. `found` counts the discovered peers."""
        if member.role in self._explained:
            return
        if member.role is MemberRole.FORMING:
            context = member.context
            log.warning("no swarm yet: %s", context.policy.explain_wait_to_found(found, context.options.min_members))
        elif member.role is MemberRole.RESTARTED and member.missing:
            missing = ", ".join(member.missing)
            log.warning("no active swarm: waiting for previous members to restart; missing: %s", missing)
        elif member.role is MemberRole.LEARNING and member.log is not None and member.context.synced:
            log.warning(
                "waiting for admission, which happens between steps and needs a majority of the swarm's %d members",
                len(member.log.view.members),
            )
        else:
            return
        self._explained.add(member.role)
