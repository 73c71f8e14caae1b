"""The files from which a trainer or validator can rebuild a job's last certified state, and how peers exchange them.

A *journal* is a folder with four kinds of file, each written atomically:

    state-N      a checkpoint of the training state after N steps
    milestone-N  the same, kept for the job's sponsor to score; no state is rebuilt from it
    step-N       the record, votes and result of step N
    view-A-N     membership list N of launch A, against which the votes are checked

A *launch* is one run of the job's swarm between restarts. The *certified head* is the last step that the validators
have certified, with its digests. Nothing in a journal is trusted: a state that is rebuilt from it counts only if it has
the digest that the chain names.

Peers ask each other for a journal's status and for ranges of its files. Validators follow a job in this way, and anyone
who lacks the state at the certified head downloads it. A server only reads its disk, and a client checks what it gets
against signatures or the chain.
"""

import asyncio
import contextlib
import logging
import os
import random
import re
import shutil
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import msgspec
import numpy as np

from hydra_node.allreduce.core import messages
from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.record import StepRecord, ViewRecord
from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.options import HOME_LINK_SPEED
from hydra_node.allreduce.tensor.vectors import from_bytes
from hydra_node.compute.data.sampler_state import InvalidPlanError
from hydra_node.compute.engine.manifest import ProgramLayout
from hydra_node.compute.engine.state import STATE_VECTORS, InvalidStateError, TrainState, max_state_bytes
from hydra_node.compute.spec import MILESTONES, TrainingSpec, milestone_spacing, vector_format
from hydra_node.errors import HydraError
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.p2p.errors import MalformedFrameError, PeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.handler_threads import HandlerThreads
from hydra_node.p2p.tasks import cancel_all
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.jobs.certification_timing import max_segment_steps
from hydra_node.protocol.jobs.certified_head import CertifiedHead
from hydra_node.protocol.jobs.estimate import kept_milestones
from hydra_node.protocol.jobs.segments import MAX_STEP_BYTES, InvalidStepError
from hydra_node.system import filesystem

if TYPE_CHECKING:
    from hydra_node.p2p.host import Host  # a sandbox reads journals, and should not wait for aiohttp

FILE_NAME = re.compile(r"(state|milestone|step|view-[0-9]{1,10})-[0-9]{1,10}")


def state_file(step: int) -> str:
    """Return the name of the journal's file that holds the training state after `step` steps."""
    return f"state-{step}"


def milestone_file(step: int) -> str:
    """Return the name of the journal's file that keeps the training state after `step` steps for the job's sponsor."""
    return f"milestone-{step}"


def step_file(step: int) -> str:
    """Return the name of the journal's file that holds the record, votes and averaged gradient of `step`."""
    return f"step-{step}"


def view_file(launch: int, number: int) -> str:
    """Return the name of the journal's file that lists which trainers were members of a job at one time.

    Args:
        launch: The number of the run of the training. Each restart by the validators begins a new run.
        number: The number of the list within that run, from 1. Each change of members makes a new list.
    """
    return f"view-{launch}-{number}"


def parse_entry(data: bytes | memoryview) -> Entry:
    """Decode a journal's file of one training step or one change of members. Raises InvalidStepError."""
    try:
        entries = messages.unpack_entries((memoryview(data),))
    except MalformedMessageError as error:
        raise InvalidStepError(f"a journal's file is malformed: {error.what}") from error
    if len(entries) != 1:
        raise InvalidStepError(f"a journal's file has {len(entries)} entries", expected="one")
    return entries[0]


class Journal:
    """A `folder` with a job's recent checkpoints and the steps since, from which its training state can be rebuilt.

    One thread may write while others read. All methods block and may raise OSError.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._opened_at = time.time()
        self._views: list[Entry] = []  # the latest that this process has written

    def states(self) -> list[int]:
        """Return the step numbers for which the journal has a checkpoint, in ascending order."""
        return self._numbers("state")

    def milestones(self) -> list[int]:
        """Return the step numbers for which the journal keeps a state for the job's sponsor, in ascending order."""
        return self._numbers("milestone")

    def add_milestone(self, state: TrainState, spec: TrainingSpec) -> None:
        """Save `state` for the job's sponsor if it is one of the job's milestones, and delete those that are too old.

        The steps of `checkpoint` depend on timing. Those of milestones do not, so the sponsor can recompute them later.
        """
        count = kept_milestones(spec)
        if count and state.step % milestone_spacing(spec) == 0:
            self.write(milestone_file(state.step), state.buffers())
            for step in self.milestones()[:-count]:
                filesystem.discard(self.folder / milestone_file(step))

    def add_step(self, launch: int, views: Sequence[Entry], entry: Entry) -> None:
        """Store a step on which the trainers have agreed, with the lists of members needed to check their votes.

        If the journal has an earlier version of the step, as after a restart, that version is replaced, and all
        checkpoints that follow it are deleted. No other method deletes an uncertified step, so a validator keeps every
        step that it has signed.

        Args:
            launch: The number of the run of the training, between two restarts, to which the step belongs.
            views: Every list of members that this run has had so far, in order.
            entry: The step's record, votes and averaged gradient.
        """
        self._delete(state_file(step) for step in self.states() if step > entry.record.step)
        self._delete(milestone_file(step) for step in self.milestones() if step > entry.record.step)
        self.add_proof(launch, views, entry)

    def add_proof(self, launch: int, views: Sequence[Entry], entry: Entry) -> None:
        """Store a training step and the lists of members like `add_step`, but delete no checkpoint after the step.

        Use it if the journal already has the state that results from the step. The step and its votes then serve only
        as the proof of that state, which `proof` returns.
        """
        if views and views[:1] != self._views[:1]:
            self._delete(name for name in self._names() if self._is_leftover(name, launch))
        for number, view in enumerate(views, start=1):
            if self._views[number - 1 : number] != [view]:
                self.write(view_file(launch, number), messages.pack_entries([view]))
        self._views = list(views)
        self.write(step_file(entry.record.step), messages.pack_entries([entry]))

    def _is_leftover(self, name: str, launch: int) -> bool:
        """Return whether a file is a view of another launch, or one that an earlier process did not finish."""
        if FILE_NAME.fullmatch(name):
            return name.startswith("view-") and not name.startswith(f"view-{launch}-")
        with contextlib.suppress(FileNotFoundError):  # another thread has just renamed it
            return (self.folder / name).stat().st_mtime < self._opened_at
        return False

    def add_state(self, state: TrainState) -> None:
        """Save a whole training state as a checkpoint in the journal."""
        self.write(state_file(state.step), state.buffers())

    def write(self, name: str, parts: Iterable[memoryview]) -> None:
        """Write the concatenated `parts` atomically to the journal's file `name`."""
        self.folder.mkdir(parents=True, exist_ok=True)
        with atomic_write(self.folder / name) as file:
            file.writelines(parts)

    def checkpoint(self, state: TrainState, head_step: int, interval: int, keep: Collection[int] = ()) -> None:
        """Save `state` as a checkpoint if one is due, and delete the checkpoints and steps that are no longer needed.

        The journal keeps the latest checkpoint at or before `head_step` and the steps since, so that the state at
        `head_step` can be rebuilt. A new checkpoint is saved only if none lies beyond `head_step` yet. The journal's
        size therefore does not depend on the length of the job.

        Args:
            state: The current training state.
            head_step: The earliest step whose state must remain recoverable, normally the last certified one.
            interval: The fewest steps between two checkpoints.
            keep: Steps whose checkpoints must not be deleted.
        """
        states = self.states()
        base = max((step for step in states if step <= head_step), default=0)
        outdated = [state_file(step) for step in states if step < base and step not in keep]
        # The step just before the checkpoint proves its place in the swarm's log.
        outdated += [step_file(step) for step in self._numbers("step") if step < base - 1]
        for name in outdated:
            filesystem.discard(self.folder / name)  # a file that a reader holds open stays until the next call
        if base == max(states, default=0) and state.step >= base + interval:
            self.add_state(state)

    def entry(self, name: str) -> Entry:
        """Read the training step or change of members in the file `name`.

        Raises FileNotFoundError or InvalidStepError.
        """
        return parse_entry(filesystem.read_shared(self.folder / name))

    def read_step(self, launch: int, step: int, known_views: int) -> tuple[list[Entry], Entry]:
        """Read a stored step of the swarm's run `launch`, with the membership lists that are needed to check its votes.

        Returns:
            The entries of the lists after the first `known_views`, and the step's entry.

        Raises:
            FileNotFoundError: A file is missing.
            InvalidStepError: A file is malformed.
        """
        entry = self.entry(step_file(step))
        numbers = range(known_views + 1, entry.record.view + 1)
        return [self.entry(view_file(launch, number)) for number in numbers], entry

    def proof(self, head: CertifiedHead) -> list[Entry]:
        """Return the entries that prove that the trainers agreed on the last certified step, or [] if one is missing.

        The entries are the lists of members since the latest restart, and then the step's record with its votes. If no
        step has been certified since that restart, the first list is the only entry. With them, a trainer can rejoin
        the others from its own checkpoint, instead of downloading their state.
        """
        try:
            if head.step == head.first_step:
                return [self.entry(view_file(head.launch, 1))]
            views, last = self.read_step(head.launch, head.step - 1, 0)
        except FileNotFoundError, InvalidStepError:
            return []
        return [*views, Entry(last.record, last.commit_proof)]

    def rebuild(self, program: ProgramLayout, step: int, digest: bytes) -> TrainState | None:
        """Rebuild the training state after `step` steps from the latest checkpoint and the stored steps that follow it.

        Returns:
            The state, or None if a file is missing or invalid, or the result does not have `digest`.
        """
        if step == 0:
            return TrainState.initial(program)
        base = max((each for each in self.states() if each <= step), default=0)
        if not set(self._numbers("step")).issuperset(range(base, step)):
            return None
        try:
            state = self._load(program, base)
            while state.step < step:
                self._apply_next(state, program)
        except FileNotFoundError, InvalidStateError, InvalidStepError, InvalidPlanError:
            return None
        return state if state.digest() == digest else None

    def _load(self, program: ProgramLayout, step: int) -> TrainState:
        if step == 0:
            return TrainState.initial(program)
        data = np.fromfile(self.folder / state_file(step), np.uint8).data
        return TrainState.from_bytes(program, data)

    def _apply_next(self, state: TrainState, program: ProgramLayout) -> None:
        entry = self.entry(step_file(state.step))
        record = entry.record
        if not isinstance(record, StepRecord) or len(entry.result) != 4 * program.spec.parameters:
            raise InvalidStepError(f"the file of step {state.step} holds no result")
        sampler = state.sampler_state.after(record.ranges, record.contributors, program.spec.global_batch)
        state.apply(from_bytes(entry.result), sampler)

    def _names(self) -> list[str]:
        return [file.name for file in self.folder.iterdir()] if self.folder.is_dir() else []

    def _numbers(self, kind: str) -> list[int]:
        names = (name for name in self._names() if name.startswith(f"{kind}-") and FILE_NAME.fullmatch(name))
        return sorted(int(name.rpartition("-")[2]) for name in names)

    def _delete(self, names: Iterable[str]) -> None:
        for name in list(names):
            filesystem.remove(self.folder / name)


RANGE_BYTES = 1 << 20
POLL_SECONDS = 0.5
OFFLINE_POLL_SECONDS = 2.0
TIMEOUT_SECONDS = 15.0  # of a request, in addition to its transfer
LINK_SHARE = 32  # a transfer may get only this part of the slowest uplink, if a whole committee reads from it
MIN_WASTED_SECONDS = 0.5  # by any failure
MAX_PARALLEL = 4  # fetches of one thing
PARALLEL_STEP_BYTES = 256 << 20  # allow more fetches of a small step
MAX_VIEWS = 4096  # of one launch
MAX_NEW_VIEWS = 256  # between two steps
MAX_VIEW_BYTES = 80 << 10
CHECKPOINT_STEPS = 16  # at least, between a validator's checkpoints, so that one outlives its download
MAX_CHECKPOINT_LAG = 8  # in such intervals

_log = logging.getLogger(__name__)
_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**48)]


class UnavailableError(HydraError):
    """A peer did not deliver a requested checkpoint or training step from its journal."""


class PeerActivity(Enum):
    """What a peer says that it is doing for a training job. Validators use it to decide whom to wait for."""

    TRAINING = "training"
    """The peer is a member of a swarm that has a quorum, or is about to found one."""
    WAITING = "waiting"
    """The peer has loaded the job, and would take part if the validators started a new swarm."""
    APPLYING = "applying"
    """The peer wants a seat (a place as a trainer), without which a hosted network does not give it the samples."""
    SERVING = "serving"
    """The peer only serves its stored steps: it is a validator, or a trainer that has paused or is exiting."""


class JournalStatus(msgspec.Struct, frozen=True):
    """A peer's unverified claim about what it does for a training job, and which steps and checkpoints it can serve.

    Attributes:
        activity: What the peer is doing.
        launch: The run of the job's swarm, between restarts, to which its latest step belongs.
        steps: The number of steps that its journal reaches.
        states: The steps of its latest checkpoints.
        milestones: The steps of the states that it keeps for the job's sponsor.
    """

    activity: PeerActivity = PeerActivity.SERVING
    launch: _Count = 0
    steps: _Count = 0
    states: Annotated[tuple[_Count, ...], msgspec.Meta(max_length=8)] = ()
    milestones: Annotated[tuple[_Count, ...], msgspec.Meta(max_length=MILESTONES)] = ()


class _Request(msgspec.Struct, frozen=True):
    """Asks for a range of a file, or for the status if `name` is empty."""

    name: str = ""
    offset: _Count = 0


def protocol_name(swarm: bytes) -> str:
    """Return the name of the peer-to-peer protocol under which a job's stored steps and checkpoints are served.

    `swarm` identifies the job. It is the result of `swarm_id` for the launch number 0.
    """
    return f"journal/1/{swarm.hex()}"


def max_step_file_bytes(spec: TrainingSpec) -> int:
    """Return the most bytes that a journal's file of one training step may have, in a job with this `spec`."""
    return MAX_STEP_BYTES + vector_format(spec).width


def checkpoint_interval(spec: TrainingSpec) -> int:
    """Return the fewest training steps between two checkpoints that a validator saves, in a job with this `spec`."""
    return max(CHECKPOINT_STEPS, max_segment_steps(spec))


@contextlib.contextmanager
def serve_journal(
    host: Host, protocol: str, journal: Journal, status: Callable[[], JournalStatus], admits: Callable[[PeerId], bool]
) -> Iterator[None]:
    """Serve a journal's checkpoints and training steps to other peers while the context is active.

    Args:
        host: The running peer.
        protocol: The result of `protocol_name`.
        journal: The files to serve.
        status: Returns what this peer does for the job. The list of checkpoints is filled in from the journal.
        admits: Returns whether a peer may be answered.
    """
    # A validator on a public chain admits anybody, so requests must occupy neither its event loop nor
    # the threads that its jobs share.
    serving = HandlerThreads("journal", host.node.subnet, threads=4, share=2)

    async def respond(peer: PeerId, message: Message) -> Message:
        try:
            request = msgspec.msgpack.decode(message.body, type=_Request)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise MalformedFrameError(f"malformed journal request: {error}") from error
        if not admits(peer):
            raise MalformedFrameError("this journal is served only to the job's trainers and committee")
        if not request.name:
            states, milestones = await serving.run(peer, lambda: (journal.states()[-8:], journal.milestones()))
            current = msgspec.structs.replace(status(), states=tuple(states), milestones=tuple(milestones))
            return Message(msgspec.msgpack.encode(current))
        size, data = await serving.run(peer, _read_range, journal.folder, request)
        await host.exchange.uploads.acquire(peer, len(data))
        return Message(msgspec.msgpack.encode(size), data)

    unregister = host.node.handle(protocol, respond)
    try:
        yield
    finally:
        unregister()


def _read_range(folder: Path, request: _Request) -> tuple[int, bytes]:
    """Return a file's size and the requested range; a size of 0 if there is no such file."""
    # The name comes from a peer, and must not lead outside the journal.
    if not FILE_NAME.fullmatch(request.name):
        return 0, b""
    try:
        with filesystem.open_shared(folder / request.name) as file:
            file.seek(request.offset)
            return os.fstat(file.fileno()).st_size, file.read(RANGE_BYTES)
    except FileNotFoundError:
        return 0, b""


class PeerJournals:
    """Downloads training steps and checkpoints from the journals of a job's other peers, which may stall or lie.

    No deadline can tell a slow link from a peer that stalls on purpose. So a download that takes long is not abandoned,
    but another peer is asked as well. The peer to ask next is the one whose downloads have taken the least time in
    total, so that faster peers get more requests. The time of a failed download is multiplied as a penalty.

    Attributes:
        statuses: The latest status of each peer that is online.
    """

    def __init__(self, host: Host, protocol: str, spec: TrainingSpec) -> None:
        self.statuses: dict[str, JournalStatus] = {}
        self._node = host.node
        self._protocol = protocol
        self._spec = spec
        self._spent: defaultdict[str, float] = defaultdict(float)
        self._peer_count = 1
        self._applicants: set[str] = set()

    async def watch(
        self, peers: Callable[[], Collection[str]], applicants: Callable[[], Collection[str]] = tuple
    ) -> NoReturn:
        """Poll the job's `peers` and `applicants` for what they do and which steps they have, until canceled.

        The answers are kept in `statuses`. Nothing is downloaded from applicants, who have no stake locked.
        """
        polls: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                sources = set(peers()) - {self._node.peer_id}
                wanted = sources.union(applicants())
                self._applicants = (self._applicants | wanted) - sources  # an earlier one may still answer its poll
                self.statuses = {peer: status for peer, status in self.statuses.items() if peer in wanted}
                self._peer_count = max(self._peer_count, len(sources))
                for peer in wanted:
                    if peer not in polls or polls[peer].done():
                        polls[peer] = group.create_task(self.poll(peer))
                await asyncio.sleep(max(POLL_SECONDS, len(wanted) / 50))
        raise AssertionError("only cancellation ends the loop")

    async def poll(self, peer: str) -> None:
        """Ask one peer what it does and which steps it has, and update `statuses`.

        If it is offline, return after a pause.
        """
        try:
            response = await self._ask(peer, _Request(), TIMEOUT_SECONDS)
            self.statuses[peer] = msgspec.msgpack.decode(response.body, type=JournalStatus)
        except UnavailableError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            self.statuses.pop(peer, None)
            await asyncio.sleep(OFFLINE_POLL_SECONDS)

    async def offers[T](
        self,
        has_it: Callable[[JournalStatus], bool],
        fetch: Callable[[str], Coroutine[Any, Any, T]],
        patience: float,
        is_wanted: Callable[[], bool] = lambda: True,
        parallel: int = MAX_PARALLEL,
    ) -> AsyncGenerator[T]:
        """Fetch the same data from one peer after another, and yield each result for the caller to check.

        The caller accepts a result by closing this generator. Otherwise it ends when all peers have been asked.

        Args:
            has_it: Selects the peers whose status claims the wanted data.
            fetch: Gets the data from one peer. It may raise UnavailableError or InvalidStepError.
            patience: The seconds to wait before further peers are asked too. The number of running fetches doubles each
                time, up to `parallel`.
            is_wanted: Polled while waiting. The generator ends once it is false.
            parallel: The most fetches at a time. Beyond that, each new one replaces the oldest.
        """
        running: dict[asyncio.Task[T], tuple[str, float]] = {}  # each fetch's peer and start, the oldest first
        asked: set[str] = set()
        ask_at = 0.0
        try:
            while is_wanted():
                now = time.monotonic()
                # Doubling keeps many peers that stall from costing much more time than one.
                further = max(1, min(len(running), parallel - len(running)))
                is_due = not running or now >= ask_at
                for peer in self._rank(has_it, asked)[:further] if is_due else ():
                    if len(running) == parallel:
                        await self._drop(running, next(iter(running)))
                    asked.add(peer)
                    running[asyncio.create_task(fetch(peer))] = peer, now
                    ask_at = now + patience
                if not running:
                    return
                done, _ = await asyncio.wait(running, timeout=POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    peer, started = running.pop(task)
                    try:
                        yield task.result()
                    except (UnavailableError, InvalidStepError) as error:
                        _log.debug("%s did not deliver: %s", peer, error)
                    except Exception:  # noqa: BLE001  whatever one stranger sends, the others must still be asked
                        _log.exception("could not use what %s delivered", peer)
                    self._blame(peer, started)  # the caller would have closed this generator otherwise
        finally:
            for task in list(running):
                await self._drop(running, task)

    def step_offers[T](
        self,
        has_it: Callable[[JournalStatus], bool],
        fetch: Callable[[str], Coroutine[Any, Any, T]],
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> AsyncGenerator[T]:
        """Fetch one training step from one peer after another, and yield each result for the caller to check.

        This is `offers` with a `patience` of twice the time that a step's download takes on a home connection. A peer
        that claims to have the step but sends nothing delays the caller by about that long.
        """
        patience = 2 * max_step_file_bytes(self._spec) / HOME_LINK_SPEED
        parallel = max(MAX_PARALLEL, PARALLEL_STEP_BYTES // max_step_file_bytes(self._spec))
        return self.offers(has_it, fetch, patience, is_wanted, parallel)

    def _rank(self, has_it: Callable[[JournalStatus], bool], asked: Collection[str]) -> list[str]:
        claimants = [peer for peer, status in self.statuses.items() if has_it(status)]
        candidates = [peer for peer in claimants if peer not in asked and peer not in self._applicants]
        # Ties are broken at random, or all readers would begin with the same peer.
        random.shuffle(candidates)
        return sorted(candidates, key=self._spent.__getitem__)

    async def _drop[T](self, running: dict[asyncio.Task[T], tuple[str, float]], task: asyncio.Task[T]) -> None:
        self._blame(*running.pop(task))
        await cancel_all([task])

    def _blame(self, peer: str, started: float) -> None:
        """Charge so much for wasted time that all peers together can waste only a part of it."""
        wasted = max(MIN_WASTED_SECONDS, time.monotonic() - started)
        self._spent[peer] += 2 * wasted * self._peer_count

    async def read_step(
        self, peer: str, launch: int, step: int, known_views: int, certified: bytes = b""
    ) -> tuple[list[Entry], Entry]:
        """Download a training step from `peer`, with the lists of members that are needed to check the trainers' votes.

        Args:
            peer: The ID of the peer to ask.
            launch: The number of the run of the training, between two restarts, to which the step belongs.
            step: The step's number.
            known_views: How many of that run's lists of members the caller already has.
            certified: The digest that the step's record must have, if the chain names one. Without it the record is
                untrusted, so it may require only `MAX_NEW_VIEWS` further lists.

        Returns:
            The entries of the further lists, and the step's entry. Their signatures remain to be checked.

        Raises:
            UnavailableError: The peer did not deliver.
            InvalidStepError: The peer delivered a malformed or wrong step, or one that requires too many lists.
        """
        data = await self.read(peer, step_file(step), max_step_file_bytes(self._spec))
        entry = await asyncio.to_thread(parse_entry, data)
        if certified and records.digest(entry.record) != certified:
            raise InvalidStepError(f"step {step} is not the certified one")
        last_view = MAX_VIEWS if certified else min(MAX_VIEWS, known_views + MAX_NEW_VIEWS)
        if entry.record.view > last_view:
            raise InvalidStepError(f"too many views precede step {step}")
        numbers = range(known_views + 1, entry.record.view + 1)
        return [await self._read_view(peer, launch, number) for number in numbers], entry

    async def _read_view(self, peer: str, launch: int, number: int) -> Entry:
        view = parse_entry(await self.read(peer, view_file(launch, number), MAX_VIEW_BYTES))
        if not isinstance(view.record, ViewRecord) or view.result:
            raise InvalidStepError(f"view {number} is no view")
        return view

    async def read(self, peer: str, name: str, limit: int) -> memoryview:
        """Download the file `name`, of at most `limit` bytes, from a peer's journal into memory.

        Raises UnavailableError.
        """
        data = bytearray()
        async for part in self._ranges(peer, name, limit):
            data += part
        return memoryview(data)

    async def download_state(
        self, program: ProgramLayout, step: int, digest: bytes, journal: Journal
    ) -> TrainState | None:
        """Download the training state after `step` steps from peers, check its `digest`, and save it in `journal`.

        Returns:
            The state, or None if no peer delivers it.
        """

        async def rebuild(_peer: str, copy: Journal) -> TrainState | None:
            return await asyncio.to_thread(copy.rebuild, program, step, digest)

        state = await self.download_journal(step, journal, rebuild, is_wanted=lambda: True)
        if state is not None:
            await asyncio.to_thread(journal.add_state, state)
        return state

    async def download_journal[T](
        self,
        step: int,
        journal: Journal,
        use: Callable[[str, Journal], Coroutine[Any, Any, T]],
        is_wanted: Callable[[], bool],
        own: tuple[int, Path] | None = None,
    ) -> T | None:
        """Download a checkpoint and the later steps up to `step` into a temporary journal, and pass that to `use`.

        One peer after another is tried, until `use` accepts a copy.

        Args:
            step: The number of steps after which the training state is wanted.
            journal: The caller's own journal, next to which the copies are made.
            use: Called with the peer's ID and its copy. A false result rejects the copy.
            is_wanted: Polled while waiting. The download ends once it is false.
            own: The step and the file of an earlier state that the caller has, which saves downloading what led to it.

        Returns:
            The first true result of `use`, or None if there is none.
        """

        def has_it(status: JournalStatus) -> bool:
            is_near = step - _checkpoint_before(status, step) <= MAX_CHECKPOINT_LAG * checkpoint_interval(self._spec)
            return step in (*status.states, *status.milestones) or (status.steps >= step and is_near)

        async def fetch(peer: str) -> T:
            status = self.statuses.get(peer, JournalStatus())
            if not has_it(status):
                raise UnavailableError(f"{peer} no longer has step {step}")
            base = _checkpoint_before(status, step)
            with filesystem.scratch_folder("download-", journal.folder.parent) as folder:
                copy = Journal(folder)
                if step in status.milestones:
                    base = step
                    await self._copy(peer, milestone_file(step), max_state_bytes(self._spec), copy)
                    filesystem.replace(folder / milestone_file(step), folder / state_file(step))
                elif own and base < own[0] <= step:
                    base, file = own
                    await asyncio.to_thread(shutil.copyfile, file, folder / state_file(base))
                elif base:
                    await self._copy(peer, state_file(base), max_state_bytes(self._spec), copy)
                for each in range(base, step):
                    await self._copy(peer, step_file(each), max_step_file_bytes(self._spec), copy)
                return await use(peer, copy)

        journal.folder.mkdir(parents=True, exist_ok=True)
        patience = TIMEOUT_SECONDS + 4 * STATE_VECTORS * self._spec.parameters / self._spec.min_link_speed
        async with contextlib.aclosing(self.offers(has_it, fetch, patience, is_wanted)) as offers:
            async for result in offers:
                if result:
                    return result
        return None

    async def _copy(self, peer: str, name: str, limit: int, journal: Journal) -> None:
        with (journal.folder / name).open("wb") as file:
            async for part in self._ranges(peer, name, limit):
                await asyncio.to_thread(file.write, part)

    async def _ranges(self, peer: str, name: str, limit: int) -> AsyncIterator[memoryview]:
        timeout = TIMEOUT_SECONDS + LINK_SHARE * min(limit, RANGE_BYTES) / self._spec.min_link_speed
        offset = 0
        size = 1
        while offset < size:
            started = time.monotonic()
            try:
                response = await self._ask(peer, _Request(name, offset), timeout)
                size = msgspec.msgpack.decode(response.body, type=int)
            except (msgspec.DecodeError, RecursionError) as error:
                raise UnavailableError(f"{peer} sent a malformed response: {error}") from error
            finally:
                self._spent[peer] += time.monotonic() - started
            # The peer names the size, so it is checked against the limit with every range. Short ranges could drag out
            # a transfer.
            if not offset < size <= limit or len(response.payload) != min(RANGE_BYTES, size - offset):
                raise UnavailableError(f"{peer} does not have {name}")
            yield memoryview(response.payload)
            offset += len(response.payload)

    async def _ask(self, peer: str, request: _Request, timeout: float) -> Message:
        body = msgspec.msgpack.encode(request)
        try:
            return await self._node.request(PeerId(peer), self._protocol, body, timeout=timeout)
        except PeerError as error:
            raise UnavailableError(f"{peer} did not respond: {error.what}") from error


def _checkpoint_before(status: JournalStatus, step: int) -> int:
    return max((each for each in status.states if each <= step), default=0)
