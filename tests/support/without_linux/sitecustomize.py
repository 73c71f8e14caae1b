"""With this directory on PYTHONPATH, Hydra's modules take their branches for macOS. Libraries are unaffected."""

import builtins
import fcntl
import re

ATTRIBUTES = {
    "os": r"sched_[gs]et.*|SCHED_(IDLE|BATCH)|posix_f.*|fdatasync|pipe2|(memfd|pidfd)_.*|O_(DIRECT|TMPFILE|PATH)",
    "socket": r"TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK|INFO|CONGESTION)|SO_PEERCRED|MSG_MORE",
    "select": r"epoll",
    "time": r"CLOCK_BOOTTIME",
    "sys": "",
    "fcntl": "",
}
OVERRIDES = {("sys", "platform"): "darwin", ("fcntl", "F_FULLFSYNC"): fcntl.F_GETFD}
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
    module = original_import(name, scope or keywords.pop("globals", None), *arguments, **keywords)
    return Restricted(module) if ours and name in ATTRIBUTES else module


vars(builtins)["__import__"] = restricted_import
