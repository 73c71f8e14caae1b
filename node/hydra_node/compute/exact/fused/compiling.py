"""Let one process compile a Numba kernel while the others wait for its cache.

Numba does not coordinate processes. After an installation, a trainer, a validator and a sponsor that start together
would each compile the same kernels, for many seconds and on the same cores.
"""

import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from filelock import FileLock

from hydra_node.system.allocator import collecting_rarely

PATIENCE_SECONDS = 60.0  # the process that compiles may be suspended, or run at the lowest priority

_log = logging.getLogger(__name__)


@contextlib.contextmanager
def turn_to_compile(kernel: Any) -> Iterator[None]:
    """Wait until no other process compiles into the cache of a Numba function. Make its first call in the context."""
    folder = Path(kernel.stats.cache_path)
    with collecting_rarely(), contextlib.ExitStack() as stack:
        # A sandbox is given a full cache, and may not lock files. Other processes can load theirs side by side.
        if not any(folder.glob(f"*.{kernel.__name__}-*.nbc")):
            try:
                stack.enter_context(FileLock(folder / f"{kernel.__name__}.lock", timeout=PATIENCE_SECONDS))
            except (OSError, NotImplementedError) as error:  # the lock only saves time
                _log.debug("compiling %s without a lock: %s", kernel.__name__, error)
        yield
