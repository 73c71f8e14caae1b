"""With this directory on PYTHONPATH, Hydra's modules find only what all platforms have. Libraries are unaffected."""

import builtins
import re
from asyncio.unix_events import _UnixSelectorEventLoop

MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "termios", "tty", "uvloop"}
ATTRIBUTES = {
    "os": r"fork|pread|pwrite|[rw].*v|sched_.*|posix_.*|fdatasync|sendfile|sysconf|statvfs|killpg|nice|uname|fch.*"
    r"|[gs]et(e?[ug]id|sid|pgid|priority|loadavg)|O_(DIRECT.*|NO.*|CLOEXEC|TMPFILE|D?SYNC|PATH)",
    "signal": r"SIG(KILL|HUP|USR.|STOP|CONT|PIPE|ALRM|CHLD|QUIT)|alarm|setitimer|pthread_.*",
    "socket": r"AF_UNIX|TCP_(?!NODELAY).*|SO_(REUSEPORT|PEERCRED)|MSG_(DONTWAIT|NOSIGNAL|MORE)",
    "select": r"epoll|poll",
    "time": r"clock_.*|CLOCK_.*",
    "sys": "",
}
OVERRIDES = {("sys", "platform"): "win32", ("os", "name"): "nt"}
original_import = builtins.__import__


class Restricted:
    def __init__(self, module):
        self._module = module

    def __getattr__(self, name):
        if re.fullmatch(ATTRIBUTES[self._module.__name__], name):
            raise AttributeError(f"{self._module.__name__}.{name} is not portable")
        return OVERRIDES.get((self._module.__name__, name)) or getattr(self._module, name)


def restricted_import(name, scope=None, *arguments, **keywords):
    ours = str((scope or {}).get("__package__")).startswith("hydra_node")
    if ours and name in MODULES:
        raise ModuleNotFoundError(f"{name} is not portable")
    module = original_import(name, scope or keywords.pop("globals", None), *arguments, **keywords)
    return Restricted(module) if ours and name in ATTRIBUTES else module


vars(builtins)["__import__"] = restricted_import
del _UnixSelectorEventLoop.add_signal_handler
