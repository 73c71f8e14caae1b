"""The retry loop of the chain client, which decides how long to wait out an outage, and when to warn the user of it."""

import logging
import math
import random
import time
from collections.abc import Callable

from hydra_node.chain.rpc.errors import NoResponseError, RpcUnavailableError

INITIAL_BACKOFF = 0.05
MAX_BACKOFF = 2.0
QUIET_SECONDS = 2.0
"""The seconds for which a chain's endpoint must be unavailable before the user is warned.

Shorter outages are routine with providers of JSON-RPC endpoints.
"""
REPORT_SECONDS = 30.0
BRIEF_PATIENCE = 5.0
"""The retry timeout, in seconds, up to which no warning is logged while a request to the chain is being retried.

Such a request gives up soon, and its error tells the user of the outage.
"""
CHECK_THE_NODE = "check that the node is running and the URL is correct"
WAIT_FOR_THE_HOST = (
    "check your connection, or try again when the host is back: no deadline passes while it is down. "
    "A campus or guest Wi-Fi may keep you from it (client isolation). If it has a new link: hydra-node join NEW_LINK"
)

log = logging.getLogger(__name__)


class RetryPolicy:
    """Retries the requests of one connection to a chain with exponential backoff, and warns of outages. Thread-safe.

    Attributes:
        patience: The seconds for which an operation is retried. A change also applies to those that are under way.
    """

    def __init__(self, name: str, patience: float, remedy: str = CHECK_THE_NODE) -> None:
        self.patience = patience
        self._name = name
        self._remedy = remedy
        self._reported_at = -math.inf
        self._jitter = random.Random()

    @property
    def waits_forever(self) -> bool:
        """Whether requests are retried without a time limit, as they are in a daemon."""
        return math.isinf(self.patience)

    def retry[T](self, attempt: Callable[[], T]) -> T:
        """Repeat `attempt`, with exponential backoff and jitter, for as long as it raises `NoResponseError`.

        Raises:
            RpcUnavailableError: It still failed after `patience` seconds.
        """
        started = time.monotonic()
        backoff = INITIAL_BACKOFF
        is_retry = False
        while True:
            try:
                return attempt()
            except NoResponseError as error:
                failure = error
            waited = time.monotonic() - started
            if waited >= self.patience:
                raise RpcUnavailableError(
                    f"the chain at {self._name} did not respond within {self.patience:g} s ({failure})",
                    remedy=self._remedy,
                )
            # The first attempt has a short timeout, which a node that is merely busy can miss.
            if is_retry and waited >= QUIET_SECONDS and self.patience > BRIEF_PATIENCE:
                self.report(f"the chain at {self._name} is unavailable ({failure}); retrying")
            # The jitter keeps all nodes that lost the same endpoint from coming back at the same moment.
            pause = max(failure.retry_after, self._jitter.uniform(backoff / 2, backoff))
            time.sleep(max(0.0, min(pause, self.patience - waited)))
            backoff = min(2 * backoff, MAX_BACKOFF)
            is_retry = True

    def report(self, text: str) -> None:
        """Log `text` as a warning that the chain is slow or unavailable, at most once in 30 seconds."""
        if time.monotonic() - self._reported_at >= REPORT_SECONDS:
            self._reported_at = time.monotonic()
            log.warning("%s", text)
