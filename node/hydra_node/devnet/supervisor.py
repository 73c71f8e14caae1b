"""Process supervision for a development network, leaving no orphans.

Each participant runs in its own session. Its stdout is parsed as JSON Lines events and its stderr goes to a log file.
The supervisor sends no input to participants: it only starts, monitors, kills and restarts them.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from hydra_node.devnet.daemon import KILL
from hydra_node.errors import HydraError

Event = Mapping[str, Any]
MAX_LINE_BYTES = 1 << 20
STOP_SECONDS = 8.0
_REAP_SECONDS = 1.0
_TAIL_LINES = 5


class ParticipantFailedError(HydraError):
    """A participant exited unexpectedly or timed out."""


@dataclass(slots=True)
class Participant:
    """A supervised process with its command, emitted events and start count."""

    name: str
    command: tuple[str, ...]
    log: Path
    env: Mapping[str, str]
    timeout_scale: float = 1.0
    process: asyncio.subprocess.Process | None = None
    events: list[Event] = field(default_factory=list)
    starts: int = 0
    auto_restart: bool = False
    """Whether the process is restarted on exit. Waiters keep waiting across restarts."""
    _changed: asyncio.Condition = field(default_factory=asyncio.Condition)
    _reader: asyncio.Task[None] | None = None

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.returncode is None

    @property
    def exit_status(self) -> int | None:
        return None if self.process is None else self.process.returncode

    def last(self, kind: str) -> Event | None:
        """Return the latest event of the given kind."""
        return next((event for event in reversed(self.events) if event.get("event") == kind), None)

    async def wait_for(self, predicate: Callable[[Event], bool], what: str, timeout: float) -> Event:
        """Return the first matching event, past or future. Raises ParticipantFailedError on timeout or exit."""
        seen = 0
        try:
            async with asyncio.timeout(timeout * self.timeout_scale):
                while True:
                    async with self._changed:
                        for event in self.events[seen:]:
                            if predicate(event):
                                return event
                        seen = len(self.events)
                        if (self._reader is None or self._reader.done()) and not self.auto_restart:
                            raise self.failure(f"exited with status {self.exit_status} before {what}")
                        await self._changed.wait()
        except TimeoutError as error:
            raise self.failure(f"timed out waiting for {what} after {timeout * self.timeout_scale:.0f} s") from error

    async def wait_exit(self, timeout: float) -> int:
        """Wait for the process to exit and return its status. Raises ParticipantFailedError on timeout."""
        assert self.process is not None
        try:
            async with asyncio.timeout(timeout * self.timeout_scale), self._changed:
                while True:
                    await self._changed.wait_for(lambda: self._reader is None or self._reader.done())
                    if not self.auto_restart:
                        return await self.process.wait()
                    await self._changed.wait()
        except TimeoutError as error:
            raise self.failure(f"is still running after {timeout * self.timeout_scale:.0f} s") from error

    def _append_event(self, event: Event) -> None:
        with self.log.with_suffix(".jsonl").open("a", encoding="utf-8") as events:
            events.write(json.dumps({"at": round(time.time(), 3), **event}) + "\n")

    def failure(self, what: str) -> ParticipantFailedError:
        """Return an error that names this participant and quotes the end of its log."""
        tail = _tail(self.log)
        return ParticipantFailedError(f"{self.name} {what}", remedy=f"see {self.log}" + (f": {tail}" if tail else ""))

    async def read(self, stream: asyncio.StreamReader, listener: Callable[[str, Event], None]) -> None:
        """Record each JSON line as an event, in memory and on disk, until EOF."""
        try:
            while line := await stream.readline():
                try:
                    event = json.loads(line)
                except ValueError:
                    continue
                if isinstance(event, dict):
                    self._append_event(event)
                    async with self._changed:
                        self.events.append(event)
                        self._changed.notify_all()
                    listener(self.name, event)
        finally:
            async with self._changed:
                self._changed.notify_all()


def _tail(log: Path) -> str:
    with contextlib.suppress(OSError):
        lines = [line.strip() for line in log.read_text(encoding="utf-8", errors="replace").splitlines()]
        return " | ".join([line[:500] for line in lines if line][-_TAIL_LINES:])
    return ""


class Supervisor:
    """Starts, restarts and stops participants. `timeout_scale` multiplies wait timeouts, for loaded machines."""

    def __init__(
        self,
        log_dir: Path,
        listener: Callable[[str, Event], None] = lambda _name, _event: None,
        *,
        timeout_scale: float = 1.0,
    ) -> None:
        self.log_dir = log_dir
        self.timeout_scale = timeout_scale
        self.participants: dict[str, Participant] = {}
        self.peak_memory = 0
        self._listener = listener

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Supervisor]:
        """Track peak memory within the context, and stop all participants on exit."""
        self.log_dir.mkdir(parents=True, exist_ok=True)
        memory = asyncio.create_task(self._watch_memory())
        try:
            yield self
        finally:
            memory.cancel()
            await asyncio.gather(memory, return_exceptions=True)
            await self.stop_all()

    async def start(self, name: str, command: Sequence[str], env: Mapping[str, str] | None = None) -> Participant:
        """Start `command` (arguments, no shell) as participant `name`."""
        log = self.log_dir / f"{name}.log"
        participant = Participant(name, tuple(command), log, dict(env or {}), self.timeout_scale)
        self.participants[name] = participant
        await self._launch(participant)
        return participant

    async def restart(self, name: str) -> Participant:
        """Restart an exited participant with the same command line."""
        participant = self.participants[name]
        assert not participant.running
        await self._launch(participant)
        return participant

    async def keep_alive(self, name: str, done: Callable[[Participant], bool]) -> None:
        """Restart a participant whenever it exits, like a service manager, until `done` returns True."""
        participant = self.participants[name]
        participant.auto_restart = True
        try:
            while True:
                assert participant.process is not None and participant._reader is not None
                await asyncio.wait([participant._reader])
                await participant.process.wait()
                if done(participant):
                    return
                await self._launch(participant)
        finally:
            async with participant._changed:
                participant.auto_restart = False
                participant._changed.notify_all()

    async def kill(self, name: str, signal_number: int = KILL) -> None:
        """Send `signal_number` to the process group. For KILL, also wait for the process to exit."""
        participant = self.participants[name]
        _signal_group(participant, signal_number)
        self._listener(name, {"event": f"sent {signal.Signals(signal_number).name}"})
        if signal_number == KILL and participant.process is not None:
            await participant.process.wait()

    async def stop(self, *names: str) -> None:
        """Terminate these participants concurrently, and kill any still running after STOP_SECONDS."""
        chosen = [self.participants[name] for name in names]
        for participant in chosen:
            _signal_group(participant, signal.SIGTERM)
        await asyncio.gather(*(self._reap(participant) for participant in chosen))

    async def stop_all(self) -> None:
        await self.stop(*self.participants)

    async def _launch(self, participant: Participant) -> None:
        # A demo must not publish to the user's own Kubo daemon.
        environment = {**os.environ, "HYDRA_IPFS_API": "", **_RESOURCE_LIMITS, **participant.env}
        with participant.log.open("ab") as log:
            participant.process = await asyncio.create_subprocess_exec(
                *participant.command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,
                preexec_fn=_PARENT_DEATH_HOOK,
                limit=MAX_LINE_BYTES,
            )
        participant.starts += 1
        assert participant.process.stdout is not None
        participant._reader = asyncio.create_task(participant.read(participant.process.stdout, self._listener))

    async def _reap(self, participant: Participant) -> None:
        process = participant.process
        if process is None:
            return
        try:
            async with asyncio.timeout(STOP_SECONDS):
                await process.wait()
        except TimeoutError:
            _signal_group(participant, KILL)
            await process.wait()
        await asyncio.to_thread(_kill_session, process.pid)
        if participant._reader is not None:
            await asyncio.gather(participant._reader, return_exceptions=True)

    async def _watch_memory(self) -> None:
        while True:
            total = await asyncio.to_thread(self._memory_now)
            self.peak_memory = max(self.peak_memory, total)
            await asyncio.sleep(2)

    def _memory_now(self) -> int:
        pids = [p.process.pid for p in self.participants.values() if p.running and p.process is not None]
        return sum(proportional_memory(pid) for pid in [os.getpid(), *pids])


# Many processes share few cores, so per-process thread pools would only contend. The malloc settings return freed
# arrays to the OS immediately; glibc otherwise retains about 600 MB in total.
_RESOURCE_LIMITS = {
    **dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1"),
    "MALLOC_ARENA_MAX": "2",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 20),
}

_PR_SET_PDEATHSIG = 1


def _parent_death_hook() -> Callable[[], None] | None:
    """Return a `preexec_fn` that terminates the child when the supervisor dies, even by SIGKILL. Linux only."""
    if sys.platform != "linux":
        return None
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    return lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGTERM) and None


_PARENT_DEATH_HOOK = _parent_death_hook()


def proportional_memory(pid: int) -> int:
    """Return the proportional set size (PSS) of a process in bytes, or 0 if it is unavailable."""
    with contextlib.suppress(OSError, ValueError):
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii").splitlines():
            if line.startswith("Pss:"):
                return int(line.split()[1]) * 1024
    return 0


def _signal_group(participant: Participant, signal_number: int) -> None:
    process = participant.process
    if process is None or process.returncode is not None:
        return
    with contextlib.suppress(ProcessLookupError):
        if sys.platform == "win32":
            process.send_signal(signal_number)
        else:
            os.killpg(process.pid, signal_number)


def _kill_session(leader: int) -> None:
    """Kill the orphans in the session of an exited process. Blocking."""
    deadline = time.monotonic() + STOP_SECONDS
    while (left := _session(leader)) and time.monotonic() < deadline:
        for process in left:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(left, timeout=_REAP_SECONDS)


def _session(leader: int) -> list[psutil.Process]:
    found: list[psutil.Process] = []
    if sys.platform == "win32":
        return found
    for process in psutil.process_iter():
        with contextlib.suppress(OSError, psutil.Error):
            if os.getsid(process.pid) == leader and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found
