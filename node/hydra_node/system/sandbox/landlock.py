"""Run a command that can open only the files it is given, with Linux's Landlock. This needs no privileges.

Landlock restricts the calling thread and its descendants. A thread that a library has started earlier would stay free,
and an exploit could take it over. So a new interpreter runs this file, restricts itself, and becomes the command, which
ends every other thread. That interpreter can import only the standard library.

The constants are those of <linux/landlock.h>. See https://docs.kernel.org/userspace-api/landlock.html.
"""

import ctypes
import json
import os
import stat
import struct
import sys
from enum import IntFlag

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446  # the same on x86-64 and ARM
_ASK_FOR_VERSION = 1
_RULE_PATH_BENEATH = 1
_FILE_RIGHTS_BY_VERSION = {1: 13, 2: 14, 3: 15, 4: 15, 5: 16}  # how many there are
_TCP_VERSION, _TCP_BIND_AND_CONNECT = 4, 0b11
_SCOPE_VERSION, _SCOPE_SOCKETS_AND_SIGNALS = 6, 0b11
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION = 0x20080522
_CAP_DAC_OVERRIDE = 1 << 1


class FileAccess(IntFlag):
    """Landlock's access rights: what a sandboxed process may do with a file, or with everything under a folder.

    The rights to make links, pipes and devices are left out on purpose. A validator serves a folder of its sandbox to
    peers, and would follow a link from there to its wallet.
    """

    EXECUTE = 1 << 0
    WRITE_FILE = 1 << 1
    READ_FILE = 1 << 2
    READ_DIR = 1 << 3
    REMOVE_DIR = 1 << 4
    REMOVE_FILE = 1 << 5
    MAKE_DIR = 1 << 7
    MAKE_REG = 1 << 8
    REFER = 1 << 13
    TRUNCATE = 1 << 14
    IOCTL_DEV = 1 << 15

    READ = READ_FILE | READ_DIR
    RUN = READ_FILE | EXECUTE
    WRITE = READ | WRITE_FILE | TRUNCATE | MAKE_REG | MAKE_DIR | REMOVE_FILE | REMOVE_DIR | REFER
    DEVICE = READ | WRITE_FILE | TRUNCATE | IOCTL_DEV


_APPLIES_TO_FILES = FileAccess.RUN | FileAccess.WRITE_FILE | FileAccess.TRUNCATE | FileAccess.IOCTL_DEV
Rules = list[tuple[str, FileAccess]]


def version() -> int:
    """Return the version of this kernel's Landlock, or 0 if it has none or a container forbids it. Only for Linux."""
    try:
        return _call("syscall", _CREATE_RULESET, 0, 0, _ASK_FOR_VERSION)
    except OSError:
        return 0


def _restrict(abi: int, rules: Rules) -> None:
    """Deny this thread all that version `abi` of Landlock can deny, except what `rules` allow."""
    if sys.platform != "linux":
        raise NotImplementedError
    handled = (1 << _FILE_RIGHTS_BY_VERSION[min(abi, max(_FILE_RIGHTS_BY_VERSION))]) - 1
    network = _TCP_BIND_AND_CONNECT if abi >= _TCP_VERSION else 0
    scopes = _SCOPE_SOCKETS_AND_SIGNALS if abi >= _SCOPE_VERSION else 0
    attributes = struct.pack("=QQQ", handled, network, scopes)
    ruleset = _call("syscall", _CREATE_RULESET, attributes, len(attributes), 0)
    for path, access in rules:
        try:
            opened = os.open(path, os.O_PATH)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            continue  # the rules name the paths of many distributions
        allowed = access & handled
        if not stat.S_ISDIR(os.fstat(opened).st_mode):
            allowed &= _APPLIES_TO_FILES
        _call("syscall", _ADD_RULE, ruleset, _RULE_PATH_BENEATH, struct.pack("=Qi", allowed, opened), 0)
        if path.startswith("/proc/"):
            os.set_inheritable(opened, True)  # a rule holds for an inode, and /proc replaces those that are not open
        else:
            os.close(opened)
    _call("syscall", _RESTRICT_SELF, ruleset, 0)


def _drop_privileges() -> None:
    """Give up root's capabilities for good, except that of opening other users' files, where Hydra may be installed."""
    _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    header = struct.pack("=Ii", _CAPABILITY_VERSION, 0)
    held = (ctypes.c_uint32 * 6)()  # effective, permitted and inheritable: their low words, then their high ones
    _call("capget", header, held)
    if any(held):
        kept = held[0] & _CAP_DAC_OVERRIDE
        _call("capset", header, struct.pack("=6I", kept, kept, 0, 0, 0, 0))


def _call(function: str, *arguments: object) -> int:
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = ctypes.CDLL(None, use_errno=True)[function](*words)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot confine the sandbox: {function}: {os.strerror(number)}")
    return result


def _main(abi: int, rules: Rules, command: list[str]) -> None:
    _drop_privileges()
    if abi:
        _restrict(abi, rules)
    os.execv(command[0], command)  # noqa: S606  this project's own command, no shell


if __name__ == "__main__":
    _main(int(sys.argv[1]), json.loads(os.environ.pop("HYDRA_LANDLOCK_RULES")), sys.argv[2:])
