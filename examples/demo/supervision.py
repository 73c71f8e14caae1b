"""What the demos add to Hydra's process supervisor: they follow many processes at once, and notice when all are stuck.

No participant outlives the demo, and none receives input: each is only started, watched, killed and restarted.
"""

import asyncio
import contextlib
import json
import os
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import joblib
import psutil

from hydra_node.system import supervisor
from hydra_node.system.processes import KILL
from hydra_node.system.supervisor import Child, Event, ProcessFailedError

Listener = Callable[[str, Event], None]

_POLL_SECONDS = 0.1
_READ_SECONDS = 0.05  # benchmarks time the events by their arrival
_MEMORY_SECONDS = 15.0  # a measurement walks every page table


@dataclass(slots=True)
class Participant:
    """A supervised process, and the events that it has emitted, also before a restart."""

    name: str
    command: Sequence[str]
    log: Path
    env: Mapping[str, str]
    events: list[Event] = field(default_factory=list)
    child: Child = field(init=False)
    reader: asyncio.Task[None] = field(init=False)

    @property
    def process(self) -> subprocess.Popen[bytes]:
        return self.child.process

    @property
    def running(self) -> bool:
        """Whether the process is alive, or some of its events are still unread."""
        return self.process.returncode is None or not self.reader.done()

    def last(self, kind: str) -> Event | None:
        """Return the latest event of the given kind."""
        return next((event for event in reversed(self.events) if event.get("event") == kind), None)

    def send_signal(self, number: int) -> None:
        """Send a signal to the process group, unless the process has exited."""
        self.child.identity.send_signal(number)

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Keep the process from running within the context."""
        process = psutil.Process(self.process.pid)
        process.suspend()
        try:
            yield
        finally:
            process.resume()

    async def stop(self) -> None:
        """Stop the process with its descendants, and read its last events."""
        # In a thread of its own: the default pool has fewer than a demo has participants, and each may take seconds.
        with ThreadPoolExecutor(1) as thread:
            await asyncio.wrap_future(thread.submit(self.child.stop))
        await asyncio.wait([self.reader])


class Supervisor:
    """Starts participants and waits for their events. `supervisor[name]` is a participant.

    Waits have no deadline, because machines differ in speed. They raise ProcessFailedError if a participant fails,
    or if none reports anything new for `stall_seconds`.

    Args:
        log_dir: Receives each participant's stderr as NAME.log, its stdout as NAME.out, and its events with their
            times as NAME.jsonl.
        listener: Called with the participant's name for every event.

    Attributes:
        may_fail: Names of the participants whose exit is no failure, such as cheats.
        peak_memory: The most memory in bytes that this process and the participants were seen to use together.
    """

    def __init__(self, log_dir: Path, listener: Listener = lambda _name, _event: None) -> None:
        self.log_dir = log_dir
        self.participants: dict[str, Participant] = {}
        self.may_fail: set[str] = set()
        self.stall_seconds = 600.0
        self.peak_memory = 0
        self._listener = listener
        self._seen: set[str] = set()
        self._progress_at = 0.0

    def __getitem__(self, name: str) -> Participant:
        return self.participants[name]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Track peak memory within the context, and stop all participants on exit."""
        self.log_dir.mkdir(parents=True, exist_ok=True)
        memory = asyncio.create_task(self._watch_memory())
        try:
            yield
        finally:
            memory.cancel()
            await asyncio.gather(*(participant.stop() for participant in self.participants.values()))

    async def launch(self, name: str, command: Sequence[str], env: Mapping[str, str] | None = None) -> Participant:
        """Start `command` (arguments, no shell) as participant `name`, with additional environment variables."""
        participant = Participant(name, command, self.log_dir / f"{name}.log", env or {})
        self._run(participant)
        self.participants[name] = participant
        return participant

    async def kill_and_restart(self, name: str) -> None:
        """Kill a participant with SIGKILL, if it is still running, and run the same command again.

        A concurrent wait takes the exit for a failure, unless the participant may fail.
        """
        self[name].send_signal(KILL)
        await self[name].stop()
        self._run(self[name])

    async def until[T](self, condition: Callable[[], T | None], what: str) -> T:
        """Wait until `condition` returns a true value, and return it. `what` names it in errors."""
        self._progress_at = time.monotonic()
        while True:
            for name, participant in self.participants.items():
                if participant.process.returncode and name not in self.may_fail:
                    raise participant.child.failure(what)
            result = condition()
            if result:
                return result
            if time.monotonic() - self._progress_at > self.stall_seconds:
                latest = {name: participant.events[-1:] for name, participant in self.participants.items()}
                raise ProcessFailedError(
                    f"no progress for {self.stall_seconds:.0f} s while waiting for {what}; latest events: {latest}",
                    remedy=f"see {self.log_dir}",
                )
            await asyncio.sleep(_POLL_SECONDS)

    async def event(self, name: str, kind: str) -> Event:
        """Wait until a participant has emitted an event of this kind, and return the latest."""
        participant = self[name]
        what = f"{kind} from {name}"

        def emitted() -> Event | None:
            event = participant.last(kind)
            if event is None and not participant.running and name not in self.may_fail:
                raise participant.child.failure(what)
            return event

        return await self.until(emitted, what)

    async def exits(self, *names: str) -> None:
        """Wait until these participants have exited."""
        await self.until(lambda: not any(self[name].running for name in names), f"the end of {', '.join(names)}")

    def _run(self, participant: Participant) -> None:
        participant.child = supervisor.start(
            participant.name,
            participant.command,
            participant.log,
            environment={**os.environ, **_RESOURCE_LIMITS, **participant.env},
            output=participant.log.with_suffix(".out"),
            outlives=False,
        )
        participant.reader = asyncio.create_task(self._read(participant, participant.child))

    async def _read(self, participant: Participant, child: Child) -> None:
        while True:
            has_exited = child.process.poll() is not None  # checked first, so that its last events are read
            for event in child.new_events():
                self._record(participant, event)
            if has_exited:
                return
            await asyncio.sleep(_READ_SECONDS)

    def _record(self, participant: Participant, event: Event) -> None:
        participant.events.append(event)
        with participant.log.with_suffix(".jsonl").open("a", encoding="utf-8") as file:
            file.write(json.dumps({"at": round(time.time(), 3), **event}) + "\n")
        # Retry loops repeat their events, which is not progress.
        key = f"{participant.name} {event}"
        if key not in self._seen:
            self._seen.add(key)
            self._progress_at = time.monotonic()
        self._listener(participant.name, event)

    async def _watch_memory(self) -> None:
        while True:
            total = await asyncio.to_thread(_proportional_memory)
            self.peak_memory = max(self.peak_memory, total)
            await asyncio.sleep(_MEMORY_SECONDS)


# Many processes share few cores, so per-process thread pools would only contend. The malloc settings return freed
# arrays to the OS immediately; glibc otherwise retains about 600 MB in total.
_RESOURCE_LIMITS = {
    **dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1"),
    "MALLOC_ARENA_MAX": "2",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 20),
}


def all_cores_for_torch() -> dict[str, str]:
    """Return the environment that lifts a participant's limit of one thread, up to the user's own limit."""
    threads = os.environ.get("OMP_NUM_THREADS") or str(joblib.cpu_count(only_physical_cores=True))
    # A thread that spins while it waits would take a core from the other participants.
    return {"OMP_NUM_THREADS": threads, "MKL_NUM_THREADS": threads, "OMP_WAIT_POLICY": "PASSIVE"}


def _proportional_memory() -> int:
    """Return the proportional set size (PSS) of this process and its descendants in bytes. Only Linux reports it."""
    total = 0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(psutil.Error):  # it has just exited
            total += getattr(process.memory_full_info(), "pss", 0)
    return total
