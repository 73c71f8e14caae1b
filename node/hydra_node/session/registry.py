"""Files through which the processes that share a node's data directory see each other, and ask each other to stop.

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

_own_ids: set[str] = set()


class Rank(IntEnum):
    """A process's priority for running the peer-to-peer node of a data directory that several processes share.

    Only one process can run the node at a time. That process gives the node up when one with a higher rank starts.
    """

    COMMAND = 0
    SERVICE = 1  # the daemon
    EXCLUSIVE = 2  # needs the peer key itself, such as a trainer


class ProcessRecord(msgspec.Struct):
    """What a process tells the others that share a node's data directory about itself.

    Attributes:
        pid: Its process ID.
        rank: Its priority for running the node's peer.
        unlocked: Whether it can sign for the wallet.
        serves: Its "network" and "account", as far as it has them.
        address: The node's multiaddr, while this process runs the node.
        attending: The jobs that it handles itself, and which the background duties therefore leave alone.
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
    """This process's entry among the processes that share a node's data directory. Create it with `register`."""

    def __init__(self, file: Path, record: ProcessRecord) -> None:
        self._file = file
        self.record = record
        self.update()

    def update(self, **fields: object) -> None:
        """Change fields of this process's `ProcessRecord`, and write it to the file that the other processes read."""
        self.record = msgspec.structs.replace(self.record, **fields)
        filesystem.write_private(self._file, msgspec.json.encode(self.record))

    @property
    def must_stop(self) -> bool:
        """Whether another process has asked this one to exit, or the data directory has been deleted."""
        return self._file.with_suffix(".stop").exists() or not self._file.exists()

    def must_retire(self) -> bool:
        """Return whether this validator has been asked, as by `leave`, to finish its jobs and accept no others."""
        return self._file.with_suffix(".retire").exists()


@contextlib.contextmanager
def register(folder: Path, rank: Rank, *, unlocked: bool = False, **serves: str) -> Iterator[Registration]:
    """List this process among those that use the data directory `folder`, for the duration of a `with` block.

    The other arguments become fields of its `ProcessRecord`.

    Raises:
        DirectoryBusyError: Another process uses the directory for a different network or account than `serves` names.
    """
    control = filesystem.private_directory(filesystem.private_directory(folder) / "control")
    file = control / f"{secrets.token_hex(8)}.json"
    _own_ids.add(file.stem)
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
        _own_ids.discard(file.stem)


def processes(folder: Path) -> dict[str, ProcessRecord]:
    """Return the records of the running processes that use the data directory `folder`, by registration ID.

    The entries of processes that have died are removed on the way.
    """
    found = {}
    for file in folder.glob("control/*.json"):
        # A node asks several times a second, and Wine keeps a file open for each test of a held lock.
        if file.stem in _own_ids or _is_running(file):
            # It has just exited, or its record is damaged until its next update. The node's own lock still holds.
            with contextlib.suppress(FileNotFoundError, ValueError):
                found[file.stem] = msgspec.json.decode(filesystem.read_shared(file), type=ProcessRecord)
        else:
            _remove(file)
    return found


def find_daemon(folder: Path) -> ProcessRecord | None:
    """Return the record of the background daemon that uses a data directory, or None if there is none.

    The result is also None until some process runs the directory's peer.
    """
    live = processes(folder).values()
    if not any(each.address for each in live):
        return None
    return next((each for each in live if each.rank is Rank.SERVICE), None)


def request_stop(folder: Path, which: Callable[[ProcessRecord], bool] = lambda _: True) -> set[str]:
    """Ask the processes of a data directory that `which` selects to exit as on Ctrl-C.

    Return their registration IDs.
    """
    asked = {name for name, each in processes(folder).items() if which(each)}
    for name in asked:
        (folder / "control" / f"{name}.stop").touch()
    return asked


def request_retirement(folder: Path) -> None:
    """Ask the validator, if one runs, to finish its jobs and accept no others. A restart undoes this."""
    for name, each in processes(folder).items():
        if each.validates:
            (folder / "control" / f"{name}.retire").touch()


def _is_running(file: Path) -> bool:
    """Test a registration's lock. A process ID may be reused, but a free lock proves that its holder has gone."""
    try:
        with FileLock(file.with_suffix(".lock"), timeout=0):
            return False
    except Timeout:
        return True


def _remove(file: Path) -> None:
    for suffix in (".json", ".stop", ".retire", ".lock"):
        filesystem.discard(file.with_suffix(suffix))
