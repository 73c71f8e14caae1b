"""The background thread of a `Swarm`, which runs its peer and the all-reduce.

It also compares this member's setup with the others', so that a difference becomes an error that names it. And it saves
the full training state on disk, so that training resumes even if all members stop at once.
"""

import asyncio
import contextlib
import hashlib
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from pathlib import Path

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.runtime.driver import Collective
from hydra_node.allreduce.runtime.rendezvous import Rendezvous
from hydra_node.errors import HydraError
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.p2p import tasks
from hydra_node.p2p.address import PeerAddress, parse_listen
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.host import bootstrap_hosts, default_listen_address, lock_directory
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.frames import Buffer, Message
from hydra_node.swarm.errors import SetupMismatchError
from hydra_node.swarm.job import SwarmJob
from hydra_node.swarm.workload import LoopWorkload
from hydra_node.system import filesystem
from hydra_node.system.processes import WAKE_SECONDS, allow_many_open_files

log = logging.getLogger(__name__)


POLL_SECONDS = 1.0
REQUEST_SECONDS = 2.0
_SHOWN = 200


class MemberSetup(msgspec.Struct, frozen=True):
    """A description of one member's job, model, optimizer and data, which members exchange to detect differences.

    Attributes:
        shared: The facts that all members must agree on, by name.
        initial: The further facts that the members which found a swarm must agree on.
        created_at: When the member started, in nanoseconds. Of two that differ, the later one raises the error.
        in_swarm: Whether the member is already training in a swarm.
    """

    shared: dict[str, str]
    initial: dict[str, str]
    created_at: int = msgspec.field(default_factory=time.time_ns)
    in_swarm: bool = False

    def swarm_id(self, secret: bytes) -> bytes:
        """Return the swarm's ID: a hash of the run's `secret` and this setup, so that differing members never mix."""
        return hashlib.sha256(secret + msgspec.json.encode(self.shared, order="sorted")).digest()

    def check(self, theirs: MemberSetup, owner: str) -> None:
        """Raise SetupMismatchError, naming each difference, unless the setup of the peer `owner` matches this one."""
        here, there = (each.shared if theirs.in_swarm else each.shared | each.initial for each in (self, theirs))
        names = [name for name in here | there if here.get(name) != there.get(name)]
        if names:
            found = "; ".join(f"{name} ({here.get(name)} here, {there.get(name)} there)" for name in names)
            raise SetupMismatchError(
                f"this process differs from {owner} in: {found}",
                remedy="run the same program on all members, with the same seed if it creates such values at random",
            )


class SetupCheck:
    """Exchanges descriptions of the model, optimizer and data with a run's other members, and raises if they differ.

    It answers the peers that know `secret` with this member's `setup`, and asks for theirs until `in_swarm` returns
    True.
    """

    def __init__(self, node: PeerNode, secret: bytes, setup: MemberSetup, in_swarm: Callable[[], bool]) -> None:
        self._node = node
        self._setup = setup
        self._in_swarm = in_swarm
        self._rendezvous = Rendezvous(node, secret)

    @contextlib.contextmanager
    def serving(self) -> Iterator[None]:
        """Return a context during which other members can find this one and ask for its setup."""

        async def answer(_peer: PeerId, _request: Message) -> Message:
            return Message(msgspec.json.encode(msgspec.structs.replace(self._setup, in_swarm=self._in_swarm())))

        with contextlib.ExitStack() as stack:
            stack.callback(self._rendezvous.withdraw)
            stack.callback(self._node.handle(self._rendezvous.protocol, answer))
            yield

    async def compare(self) -> None:
        """Ask the run's other peers for their setups once, and raise SetupMismatchError if this member's differs.

        Only a peer that is already in a swarm, or was started earlier, counts.
        """
        async with asyncio.TaskGroup() as tasks:
            answers = {peer: tasks.create_task(self._ask(peer)) for peer in await self._rendezvous.find()}
        for peer, answer in answers.items():
            theirs = answer.result()
            if theirs is None or self._in_swarm():
                continue
            if theirs.in_swarm or theirs.created_at <= self._setup.created_at:
                self._setup.check(theirs, peer)

    async def watch(self) -> None:
        """Compare setups with the other peers every second until this member is in a swarm.

        Raises SetupMismatchError.
        """
        while not self._in_swarm():
            await asyncio.sleep(POLL_SECONDS)
            await self.compare()

    async def _ask(self, peer: PeerId) -> MemberSetup | None:
        try:
            response = await self._node.request(peer, self._rendezvous.protocol, timeout=REQUEST_SECONDS)
            return msgspec.json.decode(response.body, type=MemberSetup)
        except PeerError, msgspec.DecodeError, RecursionError:
            return None  # announcements outlive their peers


def shorten(texts: Mapping[str, str]) -> dict[str, str]:
    """Replace each description that is too long for an error message by its digest."""
    return {
        name: text if len(text) <= _SHOWN else hashlib.sha256(text.encode()).hexdigest() for name, text in texts.items()
    }


_DIGEST = 32


class LocalCheckpoint:
    """The file from which a `Swarm` member resumes after a restart: its training state, followed by a BLAKE3 digest.

    The file is replaced atomically.
    """

    def __init__(self, file: Path) -> None:
        self._file = file

    def read(self) -> Buffer | None:
        """Return the saved training state as a writable buffer, or None if the file is missing or corrupt."""
        try:
            data = np.fromfile(self._file, np.uint8)
        except FileNotFoundError:
            return None
        content = data[:-_DIGEST].data
        if blake3(content).digest() != data[-_DIGEST:].tobytes():
            log.warning("checkpoint %s is corrupt; restarting without local state", self._file)
            return None
        return content

    async def save(self, collective: Collective) -> int:
        """Write the all-reduce's latest training state to the file, and return its size in bytes.

        A failure is only logged, so that training continues.
        """
        size = 0
        try:
            payload = await collective.checkpoint()
            if payload is not None:
                size = sum(map(len, payload))
                await asyncio.to_thread(self._write, payload)
        except (HydraError, OSError) as error:
            log.warning("failed to save the local checkpoint: %s", error)
        return size

    def _write(self, payload: Iterable[Buffer]) -> None:
        hasher = blake3()
        with atomic_write(self._file) as file:
            for part in payload:
                hasher.update(part)
                file.write(part)
            file.write(hasher.digest())


LEAVE_TIMEOUT_SECONDS = 5.0
START_TIMEOUT_SECONDS = 60.0
MIN_CHECKPOINT_INTERVAL_SECONDS = 1.0
MAX_CHECKPOINT_BYTES_PER_SECOND = 20 * 1024**2  # limits disk traffic: larger states are saved less often


class NetworkThread:
    """The background thread that runs a `Swarm` member's networking and all-reduce.

    Call its methods from other threads.

    The arguments are those of `Swarm.join`.

    Attributes:
        address: The member's multiaddr, once `start` has returned.
        senders: The peers whose initial parameters this member prefers: its bootstrap peers, or else itself.
        absent_are_gone: Set it to continue without a majority; see `Swarm.take_over`. Each step clears it.
    """

    def __init__(self, job: SwarmJob, listen: str, folder: Path | None) -> None:
        self._identity = Identity.generate() if folder is None else Identity.load_or_create(folder / "peer.key")
        self.peer_id = self._identity.peer_id
        self.address = ""
        self._job = job
        self._folder = folder
        self.absent_are_gone = threading.Event()
        self._bootstrap = [PeerAddress.parse(text) for text in job.bootstrap]
        self.senders = [str(each.peer_id) for each in self._bootstrap] or [str(self.peer_id)]
        name = hashlib.sha256(job.secret + repr(job.describe()).encode()).hexdigest()[:16]
        self._job_dir = None if folder is None else folder / f"job-{name}"
        known_hosts = bootstrap_hosts(self._bootstrap, self._job_dir)
        self._listen = parse_listen(listen or default_listen_address(known_hosts))
        # A member that knows of peers must wait for one, or it would start alone before discovering them.
        members = max(job.min_trainers, 2 if known_hosts else 1)
        # Clipping contributions protects against liars, but would change the gradient of members that trust each other.
        self._options = CollectiveOptions(min_members=members, codec=job.codec, clip_slack=0)
        self._until = 1 + job.steps - job.start_step  # step 0 broadcasts the initial parameters
        self._started: Future[None] = Future()
        self._ready: Future[tuple[LoopWorkload, MemberSetup]] = Future()
        self._ended: Future[None] = Future()
        self._leaving: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="swarm", daemon=True)

    def start(self) -> None:
        """Start the thread, and wait until its peer is listening. Raises DirectoryBusyError or PortUnavailableError."""
        self._thread.start()
        self._started.result(START_TIMEOUT_SECONDS)

    def train(self, workload: LoopWorkload, setup: MemberSetup) -> None:
        """Tell the thread to found or join the swarm, and to run the all-reduce for `workload`. This does not block."""
        self._ready.set_result((workload, setup))

    def leave(self) -> None:
        """Tell the thread to leave the swarm and to end. This does not block."""
        self._leaving.set_result(None)

    def join(self) -> None:
        """Wait until the thread has ended."""
        while self._thread.is_alive():
            # A wait without a timeout could not be interrupted by Ctrl+C on every platform.
            self._thread.join(WAKE_SECONDS)

    def raise_if_failed(self) -> None:
        """Raise the error that has ended the networking thread in the caller's thread, if there is one."""
        if self._ended.done():
            self._ended.result()

    def _run(self) -> None:
        try:
            allow_many_open_files()
            with self._lock_folder():
                tasks.run(self._run_node())
            self._ended.set_result(None)
        except BaseException as error:  # noqa: BLE001  # re-raised in the training thread
            self._ended.set_exception(error)
            if not self._started.done():
                self._started.set_exception(error)
        self._ready.add_done_callback(lambda ready: ready.result()[0].end())

    @property
    def _is_complete(self) -> bool:
        return self._ready.done() and self._ready.result()[0].is_complete

    @contextlib.contextmanager
    def _lock_folder(self) -> Iterator[None]:
        """Lock the folder, and delete the job's state after the last step so that a rerun starts from scratch."""
        if self._folder is None or self._job_dir is None:
            yield
            return
        with lock_directory(self._folder, label="folder"):
            yield
            if self._is_complete:
                filesystem.discard(self._job_dir)

    async def _run_node(self) -> None:
        async with PeerNode.start(self._identity, *self._listen, self._bootstrap, self._job_dir) as node:
            self.address = str(node.address)
            self._started.set_result(None)
            ready = asyncio.wrap_future(self._ready)
            leaving = asyncio.wrap_future(self._leaving)
            await asyncio.wait((ready, leaving), return_when=asyncio.FIRST_COMPLETED)
            if not ready.done():
                return
            workload, setup = ready.result()
            swarm_id = setup.swarm_id(self._job.secret)
            collective = Collective(
                node,
                self._identity,
                swarm_id,
                workload,
                self._options,
                on_commit=self._on_commit,
                absent_are_gone=self.absent_are_gone.is_set,
                policy=TRUSTED_PEERS,
            )
            check = SetupCheck(node, self._job.secret, setup, lambda: collective.view is not None)
            with check.serving():
                await self._train(collective, check, self._open_checkpoint(swarm_id))

    def _on_commit(self, _: object) -> None:
        self.absent_are_gone.clear()

    def _open_checkpoint(self, swarm_id: bytes) -> LocalCheckpoint | None:
        if self._job_dir is None:
            return None
        file = self._job_dir / f"state-{hashlib.sha256(swarm_id).hexdigest()[:16]}"
        other = next(self._job_dir.parent.glob("job-*/state-*"), None)
        if file.exists():
            log.warning("resuming a previous run; to start from scratch, delete %s", self._job_dir)
        elif other is not None:
            log.warning("not resuming the run in %s, which had another job, model, optimizer or dataset", other.parent)
        return LocalCheckpoint(file)

    async def _train(self, collective: Collective, check: SetupCheck, checkpoint: LocalCheckpoint | None) -> None:
        """Run the all-reduce until the last step, an error, or until the training thread leaves."""
        state = await asyncio.to_thread(checkpoint.read) if checkpoint else None
        if state is None:
            await check.compare()
        running = asyncio.create_task(collective.run(self._until, checkpoint=state))
        # The checkpoint is as large as the whole training state, and this frame lives until training ends.
        del state
        watching = asyncio.create_task(_watch(check, collective, checkpoint))
        ends: list[asyncio.Future[None]] = [running, watching, asyncio.wrap_future(self._leaving)]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if not running.done():
            collective.leave()
            await asyncio.wait([running], timeout=LEAVE_TIMEOUT_SECONDS)
        for task in (running, watching):
            task.cancel()
        await asyncio.wait([running, watching])
        for task in (running, watching):
            if not task.cancelled():
                task.result()
        if checkpoint is not None and not self._is_complete:
            await checkpoint.save(collective)


async def _watch(check: SetupCheck, collective: Collective, checkpoint: LocalCheckpoint | None) -> None:
    """Compare setups until this member is in a swarm, then save checkpoints until canceled."""
    await check.watch()
    size = 0
    while True:
        await asyncio.sleep(max(MIN_CHECKPOINT_INTERVAL_SECONDS, size / MAX_CHECKPOINT_BYTES_PER_SECOND))
        size = await checkpoint.save(collective) if checkpoint else 0
