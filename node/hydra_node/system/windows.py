"""What Windows offers in place of sessions and signals. Other packages reach it through `processes` and `supervisor`.

A job object holds a process with all its descendants, and can kill them when its last handle is closed. Windows closes
the handles of a process however it ends. So whoever holds that handle decides how long the members live.

Source: https://learn.microsoft.com/windows/win32/procthread/job-objects
"""

import sys

assert sys.platform == "win32"

import functools
import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from typing import Any

import win32api
import win32con
import win32console
import win32event
import win32job
import win32process


def spawn(
    command: Sequence[str], environment: Mapping[str, str], *, outlives: bool, **streams: Any
) -> subprocess.Popen[bytes]:
    """Start a child process on Windows, in a job object that kills all of its descendants when it ends.

    See `processes.spawn` for the arguments.
    """
    environment = {**environment, "PYTHONIOENCODING": "utf-8"}  # as its log is read
    if command[0] == sys.executable and sys.prefix != sys.base_prefix:
        # A virtual environment's python.exe only launches the interpreter, so the caller would measure, pause and
        # record the wrong process. `multiprocessing` bypasses it in the same way.
        environment = {**environment, "__PYVENV_LAUNCHER__": sys.executable}
        command = [vars(sys)["_base_executable"], *command[1:]]

    def start(creationflags: int) -> subprocess.Popen[bytes]:
        # The command is a list that Hydra has built, and no shell is asked to parse it.
        return subprocess.Popen(command, env=environment, creationflags=creationflags, **streams)  # noqa: S603

    if outlives or not win32console.GetConsoleWindow():
        flags = subprocess.CREATE_NO_WINDOW  # a hidden console of its own, which nobody can close
    else:
        flags = subprocess.CREATE_NEW_PROCESS_GROUP  # it can print warnings in this console, but ignores Ctrl-C
    breakaway = subprocess.CREATE_BREAKAWAY_FROM_JOB if outlives else 0
    try:
        process = start(creationflags=flags | breakaway)
    except PermissionError:  # this process is in a job that nobody may leave, as under the Task Scheduler
        process = start(creationflags=flags)

    try:
        child = win32api.OpenProcess(win32con.PROCESS_ALL_ACCESS, False, process.pid)
        _assign_to_jobs(child, outlives=outlives)
        # Windows passes a low priority on by itself, but Wine does not.
        win32process.SetPriorityClass(child, win32process.GetPriorityClass(win32api.GetCurrentProcess()))
    except win32api.error as error:
        if process.poll() is None:  # otherwise it has exited already, which the caller will report
            process.kill()
            raise OSError(None, error.strerror, command[0], error.winerror) from error
    return process


def _assign_to_jobs(child: Any, *, outlives: bool) -> None:
    if not outlives:
        with _creating_job:  # a second job would lose its handle, and kill its member
            win32job.AssignProcessToJobObject(_job_of_dependents(), child)

    # The child gets the only lasting handle to the job of its own descendants.
    family = _new_job()
    win32job.AssignProcessToJobObject(family, child)
    this_process = win32api.GetCurrentProcess()
    in_child = win32api.DuplicateHandle(this_process, family, child, 0, False, win32con.DUPLICATE_SAME_ACCESS)
    in_child.Detach()  # in this process its number means something else, which must not be closed
    family.Close()


_creating_job = threading.Lock()


@functools.cache
def _job_of_dependents() -> Any:
    """Return the job whose members end with this process."""
    return _new_job()


def _new_job() -> Any:
    job = win32job.CreateJobObject(None, "")
    limits = win32job.QueryInformationJobObject(job, win32job.JobObjectExtendedLimitInformation)
    flags = win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE | win32job.JOB_OBJECT_LIMIT_BREAKAWAY_OK
    # Otherwise a process that has crashed would stay until somebody closes a dialog box.
    flags |= win32job.JOB_OBJECT_LIMIT_DIE_ON_UNHANDLED_EXCEPTION
    limits["BasicLimitInformation"]["LimitFlags"] = flags
    win32job.SetInformationJobObject(job, win32job.JobObjectExtendedLimitInformation, limits)
    return job


def accept_stop_requests() -> None:
    """Let other processes of this user stop this one gracefully on Windows: their `request_stop` raises SIGINT here."""
    requested = win32event.CreateEvent(None, False, False, _stop_event(os.getpid()))

    def relay() -> None:
        while True:
            win32event.WaitForSingleObject(requested, win32event.INFINITE)
            signal.raise_signal(signal.SIGINT)

    threading.Thread(target=relay, name="stop requests", daemon=True).start()


def request_stop(pid: int) -> bool:
    """Ask the Windows process `pid` to clean up and exit, and return whether the request could be delivered.

    It cannot be delivered if the process has not called `accept_stop_requests`.
    """
    try:
        requested = win32event.OpenEvent(win32event.EVENT_MODIFY_STATE, False, _stop_event(pid))
    except win32api.error:
        return False
    win32event.SetEvent(requested)
    return True


def _stop_event(pid: int) -> str:
    return rf"Local\hydra-stop-{pid}"
