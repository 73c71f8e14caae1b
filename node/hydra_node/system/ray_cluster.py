"""The connection to a Ray cluster, for `job verify --ray`.

Ray exchanges pickled objects, so a cluster and its client can run any code on each other.
"""

import logging
import signal
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.system.extras import how_to_install


def connect(address: str) -> Callable[[], None]:
    """Connect this process to the Ray cluster at an address, and return a blocking function that disconnects.

    A connection that already exists is used, and is never closed. Raises HydraError if the cluster cannot be reached.

    "auto" is the cluster that this machine is part of. Call this before starting threads that use relative paths,
    because it briefly changes the current directory.
    """
    on_terminate = signal.getsignal(signal.SIGTERM)
    try:
        import ray

        if ray.is_initialized():
            return lambda: None  # the connection belongs to the user's own code, such as a notebook
        # Ray's workers import first from the directory in which the client connected, which may be anyone's.
        with chdir(Path(__file__).parents[2]):
            ray.init(address, log_to_driver=False, logging_level=logging.WARNING)
    except (ImportError, ConnectionError, ValueError, RuntimeError) as error:
        raise HydraError(
            f"cannot connect to a Ray cluster at {address!r} ({error})",
            remedy=f"omit --ray, or run `ray start --head`. To install Ray, {how_to_install('cluster')}",
        ) from error
    if on_terminate is not None and signal.getsignal(signal.SIGTERM) != on_terminate:
        signal.signal(signal.SIGTERM, on_terminate)  # Ray's handler would exit without the command's cleanup
    disconnect: Callable[[], None] = ray.shutdown
    return disconnect
