"""Limit a Linux process to the system calls that computing needs: no sockets, no programs and no other processes.

The system's libseccomp knows the calls' numbers on each architecture, and refuses the calls of any other, such as
32-bit ones. The constants are those of <seccomp.h> and of the kernel, which are the same on x86-64 and ARM.
"""

import ctypes
import errno
import os
from collections.abc import Iterator

LIBRARY = "libseccomp.so.2"

# Landlock checks the paths of these calls. It does not check chmod, chown, utime and setxattr, so those are missing.
_COMPUTING = """
    read write readv writev pread64 pwrite64 lseek close close_range dup dup2 dup3 pipe pipe2 eventfd2
    stat lstat fstat newfstatat statx statfs fstatfs access faccessat faccessat2 readlink readlinkat getdents64 getcwd
    mkdir mkdirat rmdir rename renameat renameat2 unlink unlinkat ftruncate fsync fdatasync fadvise64 umask
    brk mmap munmap mremap mprotect madvise msync mbind get_mempolicy membarrier
    futex rseq set_robust_list set_tid_address arch_prctl sched_yield sched_getaffinity getcpu
    sched_getparam sched_getscheduler sched_get_priority_min sched_get_priority_max
    rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack restart_syscall exit exit_group
    poll ppoll select pselect6 epoll_create1 epoll_ctl epoll_wait epoll_pwait
    clock_gettime clock_getres clock_nanosleep nanosleep gettimeofday time times getrusage getrlimit
    getpid getppid gettid getuid geteuid getgid getegid uname sysinfo getrandom
"""
# Drivers talk to their devices, and pin memory for them.
_DRIVERS = """
    ioctl memfd_create fallocate mlock munlock mincore set_mempolicy timerfd_create timerfd_settime
    bind listen setsockopt getsockopt getsockname
"""
# Some OpenCL drivers run a linker. Without setsid and setpgid, it stays in the process group.
_PROCESSES = "fork vfork execve wait4 waitid"

_ALLOW = 0x7FFF0000
_REFUSE = 0x00050000 | errno.ENOSYS  # unlike EPERM, it makes libc try an older call, such as clone for clone3
_ALL_THREADS = 4
_MASKED_EQUAL = 7
_UNKNOWN_CALL = -1
_INT_MASK = 0xFFFFFFFF
_ACCESS_MODE = 0b11
_AF_UNIX, _SOCK_SEQPACKET, _SOCKET_TYPE = 1, 5, 0xF
_CLONE_THREAD = 0x10000
_CLONE_PARENT_OR_NAMESPACES = 0x7E028000
# Not F_SETOWN, which sends signals.
_FCNTL = {"F_DUPFD": 0, "F_GETFD": 1, "F_SETFD": 2, "F_GETFL": 3, "F_SETFL": 4, "F_DUPFD_CLOEXEC": 1030}
_FCNTL_LOCKS = {"F_GETLK": 5, "F_SETLK": 6, "F_SETLKW": 7}
_IOCTL = {"FIONBIO": 0x5421, "FIONCLEX": 0x5450, "FIOCLEX": 0x5451}
# Not PR_SET_PDEATHSIG, with which a child would outlive its parent.
_PRCTL = {"PR_SET_NAME": 15, "PR_GET_NAME": 16, "PR_SVE_GET_VL": 51, "PR_SME_GET_VL": 64}


class _Condition(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


def is_available() -> bool:
    """Return whether libseccomp is installed, and the kernel can filter the calls of all threads."""
    try:
        return bool(ctypes.CDLL(LIBRARY).seccomp_api_get() > 1)
    except OSError, AttributeError:
        return False


def restrict(*, drivers: bool, processes: bool) -> None:
    """Install a seccomp filter that limits all threads of this process, for good, to the system calls for computing.

    Args:
        drivers: Whether to allow what GPU drivers need as well.
        processes: Whether to allow starting processes, which inherit the filter.

    Raises:
        OSError: The filter was not installed.
    """
    library = ctypes.CDLL(LIBRARY)
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(_REFUSE))
    _check(library.seccomp_attr_set(context, _ALL_THREADS, 1))
    for name, conditions in _allowed_calls(drivers=drivers, processes=processes):
        number = library.seccomp_syscall_resolve_name(name.encode())
        if number != _UNKNOWN_CALL:  # a call that is newer than the library stays refused
            array = (_Condition * len(conditions))(*conditions)
            _check(library.seccomp_rule_add_array(context, _ALLOW, number, len(array), array))
    _check(library.seccomp_load(context))
    library.seccomp_release(context)


def _allowed_calls(*, drivers: bool, processes: bool) -> Iterator[tuple[str, list[_Condition]]]:
    for name in _COMPUTING.split():
        yield name, []
    for name, flags in (("open", 1), ("openat", 2)):
        # Before version 3, Landlock lets O_TRUNC empty a file that is opened only for reading.
        yield name, [_argument(flags, os.O_RDONLY, _ACCESS_MODE | os.O_TRUNC)]
        yield name, [_argument(flags, os.O_WRONLY, _ACCESS_MODE)]
        yield name, [_argument(flags, os.O_RDWR, _ACCESS_MODE)]
    yield "tgkill", [_argument(0, os.getpid())]  # for `abort`
    yield "prlimit64", [_argument(0, 0)]  # 0 is the caller
    yield "sched_setaffinity", [_argument(0, 0)]
    yield from (("fcntl", [_argument(1, command)]) for command in _FCNTL.values())
    yield from (("prctl", [_argument(0, option)]) for option in _PRCTL.values())
    if drivers:
        yield from ((name, []) for name in _DRIVERS.split())
        yield from (("fcntl", [_argument(1, command)]) for command in _FCNTL_LOCKS.values())
        # NVIDIA's driver opens such a socket. Without connect and accept, it reaches nobody.
        yield "socket", [_argument(0, _AF_UNIX), _argument(1, _SOCK_SEQPACKET, _SOCKET_TYPE)]
    else:
        yield from (("ioctl", [_argument(1, request)]) for request in _IOCTL.values())
    if processes:
        yield from ((name, []) for name in _PROCESSES.split())
        yield "clone", [_argument(0, 0, _CLONE_PARENT_OR_NAMESPACES)]
    else:
        yield "clone", [_argument(0, _CLONE_THREAD, _CLONE_THREAD | _CLONE_PARENT_OR_NAMESPACES)]


def _argument(index: int, value: int, mask: int = _INT_MASK) -> _Condition:
    return _Condition(index, _MASKED_EQUAL, mask, value)


def _check(status: int) -> None:
    if status < 0:
        raise OSError(-status, f"cannot filter the sandbox's system calls: {os.strerror(-status)}")
