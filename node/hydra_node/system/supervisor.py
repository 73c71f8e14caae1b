"""Start a background process with a log file, wait for its events, find it again later, and stop it.

    child = supervisor.start("the peer", command, folder / "peer.log")
    child.wait_for_event("serving", seconds=30)
    PidFile(child.identity, details).save(folder / "peer.json")

    supervisor.stop(folder / "peer.json")  # in any later command

Each process leads a session of its own. So Ctrl-C in the terminal does not reach it, and its descendants can be found
even after it has died. Its output goes to a file and not to a pipe, which would break when the starter exits. Windows
has no sessions. There, the descendants end with the process; see `windows`.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import psutil

from hydra_node.errors import HydraError
from hydra_node.system import filesystem
from hydra_node.system.processes import spawn, tied_to_parent

if sys.platform == "win32":
    from hydra_node.system import windows

Event = Mapping[str, Any]
"""A JSON object that a process has printed on a line of its own. The field "event" holds its kind."""

STOP_SECONDS = 10.0
MAX_LOG_BYTES = 10 << 20  # checked at each start
_POLL_SECONDS = 0.05
_QUOTED_LINES = 5
# macOS and Windows deny access to a process that is on its way out.
_JUST_EXITED = (ProcessLookupError, PermissionError, psutil.NoSuchProcess, psutil.AccessDenied)


class ProcessFailedError(HydraError):
    """A background process exited, or ran out of time, before it was ready or had reported the awaited event."""


class ProcessIdentity(msgspec.Struct, frozen=True):
    """Identifies one process by its PID and its start time.

    The system reuses PIDs, so a PID alone could name an unrelated process by the time that a signal is sent.
    """

    pid: int
    started: str

    @property
    def running(self) -> bool:
        """Whether the process is still alive."""
        return _started_at(self.pid) == self.started

    def send_signal(self, number: int) -> None:
        """Send a signal to the process and its group, unless it has exited."""
        if not self.running:
            return
        with contextlib.suppress(*_JUST_EXITED):
            if sys.platform == "win32":
                psutil.Process(self.pid).kill()
            else:
                os.killpg(self.pid, number)

    def request_stop(self) -> None:
        """Ask the process to clean up and exit, without waiting for it.

        A process that has not installed a handler with `on_stop_request` ends at once.
        """
        if sys.platform == "win32" and self.running and windows.request_stop(self.pid):
            return
        self.send_signal(signal.SIGTERM)

    def stop(self) -> None:
        """Terminate the process, kill it after STOP_SECONDS, and kill what it has left behind.

        Raises:
            HydraError: A process survived being killed.
        """
        self.request_stop()
        poll(lambda: not self.running, STOP_SECONDS)
        if not poll(self._kill_session, STOP_SECONDS):
            raise HydraError(f"process {self.pid} or a child of it did not exit", remedy="kill it manually")

    def _kill_session(self) -> bool:
        """Kill the members of the session, and return whether there was none left."""
        if _started_at(self.pid) not in (None, self.started):
            return True  # a PID is reused only once its session is empty, so today's members are strangers
        members = [pid for pid in psutil.pids() if _session_of(pid) == self.pid and _started_at(pid)]
        for pid in members:
            with contextlib.suppress(*_JUST_EXITED):
                psutil.Process(pid).kill()
        return not members


class PidFile[T](msgspec.Struct, frozen=True):
    """The content of the file by which later commands find a background process.

    Attributes:
        process: The process.
        details: What its users need to know, such as the address on which it serves.
    """

    process: ProcessIdentity
    details: T

    def save(self, path: Path) -> None:
        """Write this record to `path` atomically, in a file that only its owner can read."""
        filesystem.write_private(path, msgspec.json.encode(self))


def own_identity() -> ProcessIdentity:
    """Return the PID and start time of this process, so that it can write its own PID file."""
    return ProcessIdentity(os.getpid(), _started_at(os.getpid()) or "")


def find[T](path: Path, details: type[T]) -> PidFile[T] | None:
    """Read the PID file at `path`, and return its content if the process is still running, or else None.

    `details` is the type of the file's details. Raises HydraError if the file exists but cannot be read.
    """
    try:
        record = msgspec.json.decode(filesystem.read_shared(path), type=PidFile[object])
        found = PidFile(record.process, msgspec.convert(record.details, details))
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, RecursionError, OSError) as error:
        remedy = "stop its process manually if it is running, then delete the file"
        raise HydraError(f"cannot read {path}", remedy=remedy) from error
    return found if found.process.running else None


def stop(path: Path) -> bool:
    """Stop the background process in the PID file at `path`, delete the file, and return whether it was running.

    Raises HydraError if the file cannot be read, or if the process survives.
    """
    record = find(path, object)
    if record is not None:
        record.process.stop()
    filesystem.remove(path)
    return record is not None


@dataclass(slots=True)
class _Lines:
    """The part of a growing file that begins at `offset`."""

    path: Path
    offset: int

    def take(self) -> list[str]:
        """Return the lines that were added since the last call. One that is still being written is left for later."""
        added = self.peek()
        complete = added[: added.rfind(b"\n") + 1]
        self.offset += len(complete)
        return complete.decode(errors="replace").split("\n")[:-1]

    def peek(self) -> bytes:
        with self.path.open("rb") as file:
            file.seek(self.offset)
            return file.read()


@dataclass(slots=True)
class Child:
    """A background process that `start` has started, with access to its log and its events.

    Error messages call the process by its `name`.
    """

    name: str
    process: subprocess.Popen[bytes]
    identity: ProcessIdentity
    _log: _Lines
    _output: _Lines

    def new_events(self) -> list[Event]:
        """Return the events (JSON objects, one per line) that the process has printed since the last call."""
        events: list[Event] = []
        for line in self._output.take():
            if line.startswith("{"):
                with contextlib.suppress(ValueError):  # plain text may begin with a brace too
                    events.append(json.loads(line))
        return events

    def wait_for_event(self, kind: str, seconds: float) -> Event:
        """Wait up to `seconds` for the process to print an event of this `kind`, and return that event.

        If the process exits first or the time runs out, it is stopped and ProcessFailedError is raised.
        """

        def reported() -> Event | None:
            return next((event for event in self.new_events() if event.get("event") == kind), None)

        return self.wait_until_ready(reported, seconds)

    def wait_until_ready[T](self, ready: Callable[[], T | None], seconds: float) -> T:
        """Call `ready` until it returns a true value, and return that. If the wait fails, the process is stopped.

        Raises:
            ProcessFailedError: The process exited first, or `seconds` have passed.
        """

        def ready_or_failed() -> T | None:
            # Checked first, so that whatever the process did just before it exited still counts.
            has_exited = self.process.poll() is not None
            result = ready()
            if has_exited and not result:
                raise self.failure("it was ready")
            return result

        try:
            result = poll(ready_or_failed, seconds)
            if not result:
                raise ProcessFailedError(f"{self.name} was not ready within {seconds:.0f} s", remedy=self._see_log())
        except BaseException:  # also Ctrl-C: the process may have no record yet, so nobody else could stop it
            self.stop()
            raise
        return result

    def failure(self, awaited: str) -> ProcessFailedError:
        """Return the error for a process that has exited too early, with its exit status and the end of its log.

        `awaited` completes the message "... exited with status N before", as in "it was ready".
        """
        what = f"{self.name} exited with status {self.process.returncode} before {awaited}"
        return ProcessFailedError(what, remedy=self._see_log())

    def stop(self) -> None:
        """Stop the process with its descendants; see `ProcessIdentity.stop`."""
        self.identity.stop()
        self.process.wait()

    def _see_log(self) -> str:
        lines = self._log.peek().decode(errors="replace").splitlines()
        last = [line.strip()[:500] for line in lines if line.strip()][-_QUOTED_LINES:]
        return " | ".join([f"see {self._log.path}", *last])


def start(
    name: str,
    command: Sequence[str],
    log: Path,
    *,
    environment: Mapping[str, str] | None = None,
    secret: bytes = b"",
    output: Path | None = None,
    outlives: bool = True,
) -> Child:
    """Start a background process whose output is appended to a log file, and return without waiting for it.

    Args:
        name: What errors call the process.
        command: The program and its arguments. Every user of the machine can read them, so they must hold no secret.
        log: The private file to which its output is appended.
        environment: The child's whole environment. The default is this process's environment.
        secret: What the child reads from standard input, such as a password.
        output: A separate file for its standard output, which holds the events.
        outlives: Whether it keeps running after this process. If false, it ends even if this process is killed: on
            Linux with the calling thread, and on Windows with the process. macOS has no such means.
    """
    if sys.platform == "linux" and not outlives:
        command = tied_to_parent(command)
    with _open_log(log) as errors, _open_log(output or log) as events:
        # Earlier runs have written to these files, and their events must not be taken for this one's.
        new_errors, new_events = _Lines(log, errors.tell()), _Lines(output or log, events.tell())
        process = spawn(
            command,
            environment,
            outlives=outlives or sys.platform != "win32",  # `stop` finds its descendants by their session
            stdin=subprocess.PIPE,
            stdout=events,
            stderr=errors if output else subprocess.STDOUT,
        )
    assert process.stdin is not None
    with contextlib.suppress(OSError), process.stdin as pipe:  # an early exit is reported by the wait
        pipe.write(secret)
    identity = ProcessIdentity(process.pid, _started_at(process.pid) or "")
    return Child(name, process, identity, new_errors, new_events)


def poll[T](condition: Callable[[], T | None], seconds: float) -> T | None:
    """Call `condition` until it returns a true value, and return that. Return None once `seconds` have passed."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            return None
        time.sleep(_POLL_SECONDS)
    return result


def _open_log(path: Path) -> BinaryIO:
    filesystem.private_directory(path.parent)
    if path.exists() and path.stat().st_size > MAX_LOG_BYTES:
        with contextlib.suppress(PermissionError):  # Windows, while somebody follows the log; the next start will do it
            filesystem.replace(path, path.with_name(f"{path.name}.1"))
    return open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600))


def _started_at(pid: int) -> str | None:
    """Return the start time of a process, or None if it is not running."""
    if sys.platform == "linux":  # psutil's start time would change whenever the clock is set
        try:
            stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        except OSError:
            return None
        # The program's name comes first, in parentheses, and may itself contain spaces and parentheses.
        fields = stat.rpartition(")")[2].split()
        return None if fields[0] == "Z" else fields[19]  # state; start time in ticks since the machine booted
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        return None if process.status() == psutil.STATUS_ZOMBIE else str(process.create_time())
    return None


def _session_of(pid: int) -> int | None:
    """Return the PID of the process that leads this one's session. Windows has none, so each leads its own."""
    if sys.platform == "win32":
        return pid
    try:
        return os.getsid(pid)
    except OSError:
        return None
