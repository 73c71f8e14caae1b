"""The control channel between the processes of one data directory.

    control/ID.lock   held for the life of the process, so that the operating system releases it after a crash
    control/ID.json   its `ProcessRecord`
    control/ID.stop   a request to exit
    control/ID.retire a request to a validator to accept no further job

The directory has mode 0700, and no password or key passes through it.
"""

import contextlib
import os
import secrets
from collections.abc import Callable, Iterator
from enum import IntEnum
from pathlib import Path

import msgspec
from filelock import FileLock, Timeout

from hydra_node.p2p.errors import DirectoryBusyError
from hydra_node.system import filesystem, terminal


class Rank(IntEnum):
    """The claim of a process to run the node. It yields the node to any higher rank."""

    COMMAND = 0
    SERVICE = 1  # the daemon
    EXCLUSIVE = 2  # needs the peer key itself, such as a trainer


class ProcessRecord(msgspec.Struct):
    """The published state of a process.

    Attributes:
        unlocked: Whether it can sign for the wallet.
        serves: Its "network" and "account", as far as it has them.
        address: The node's multiaddr, while this process runs the node.
        attending: The jobs that it handles itself, and which the node therefore leaves alone.
        until_idle: Whether it exits when no duty is left.
        is_protected: Whether `volunteer stop` spares it. Others depend on a validator or a gateway.
        validates: Whether it is a validator.
    """

    pid: int
    rank: Rank
    unlocked: bool = False
    serves: dict[str, str] = {}
    address: str = ""
    attending: tuple[int, ...] = ()
    until_idle: bool = False
    is_protected: bool = False
    validates: bool = False


class Registration:
    """This process's entry in the registry. Create it with `register`."""

    def __init__(self, file: Path, record: ProcessRecord) -> None:
        self._file = file
        self.record = record
        self.update()

    def update(self, **fields: object) -> None:
        """Publish new values for fields of the record."""
        self.record = msgspec.structs.replace(self.record, **fields)
        filesystem.write_private(self._file, msgspec.json.encode(self.record))

    @property
    def must_stop(self) -> bool:
        """Whether `request_stop` was called, or the data directory was deleted."""
        return self._file.with_suffix(".stop").exists() or not self._file.exists()

    def must_retire(self) -> bool:
        """Return whether `request_retirement` was called."""
        return self._file.with_suffix(".retire").exists()


@contextlib.contextmanager
def register(folder: Path, rank: Rank, *, unlocked: bool = False, **serves: str) -> Iterator[Registration]:
    """List this process in the data directory `folder`. Raises HydraError if another one `serves` something else."""
    control = filesystem.private_directory(filesystem.private_directory(folder) / "control")
    file = control / f"{secrets.token_hex(8)}.json"
    try:
        with FileLock(file.with_suffix(".lock"), thread_local=False):
            me = Registration(file, ProcessRecord(os.getpid(), rank, unlocked, serves))
            # One process runs the node for all. That of another chain would reveal nothing, and a bond would be lost.
            for other in processes(folder).values():
                if any(other.serves.get(name, value) != value for name, value in serves.items()):
                    status = terminal.shell_command(["hydra-node", "volunteer", "status", "--data-dir", folder])
                    raise DirectoryBusyError(
                        f"process {other.pid} uses {folder} for another network or wallet",
                        remedy=f"choose another --data-dir, or see: {status}",
                    )
            yield me
    finally:
        _remove(file)


def processes(folder: Path) -> dict[str, ProcessRecord]:
    """Return the live processes by ID, and remove the entries of dead ones."""
    found = {}
    for file in folder.glob("control/*.json"):
        try:
            with FileLock(file.with_suffix(".lock"), timeout=0):
                pass
        except Timeout:
            # It has just exited, or its record is damaged until its next update. The node's own lock still holds.
            with contextlib.suppress(FileNotFoundError, ValueError):
                found[file.stem] = msgspec.json.decode(filesystem.read_shared(file), type=ProcessRecord)
        else:
            _remove(file)
    return found


def find_daemon(folder: Path) -> ProcessRecord | None:
    """Return the record of a data directory's daemon, once its node serves peers."""
    live = processes(folder).values()
    if not any(each.address for each in live):
        return None
    return next((each for each in live if each.rank is Rank.SERVICE), None)


def request_stop(folder: Path, which: Callable[[ProcessRecord], bool] = lambda _: True) -> set[str]:
    """Ask the live processes that `which` selects to exit as on Ctrl-C, and return their IDs."""
    asked = {name for name, each in processes(folder).items() if which(each)}
    for name in asked:
        (folder / "control" / f"{name}.stop").touch()
    return asked


def request_retirement(folder: Path) -> None:
    """Ask the validator, if one runs, to finish its jobs and accept no others. A restart undoes this."""
    for name, each in processes(folder).items():
        if each.validates:
            (folder / "control" / f"{name}.retire").touch()


def _remove(file: Path) -> None:
    for suffix in (".json", ".stop", ".retire", ".lock"):
        filesystem.discard(file.with_suffix(suffix))
