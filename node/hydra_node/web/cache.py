"""A cache that reads documents in the background, so that no request of a page waits for a peer."""

import logging
import math
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from cachetools import LRUCache

from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.ipfs.kubo.client import IpfsClient

RETRY_DELAY = 15.0
"""Delay before retrying a failed fetch. A document that is malformed or too large is never read again."""
MAX_ENTRIES = 256
MAX_PENDING = 64
ENTRY_BYTES = 2 * 2**20
"""A value that has `nbytes` counts as one further entry for each time that it holds this many bytes."""
WORKERS = 4
T = TypeVar("T")
log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CachedDocument(Generic[T]):
    """A value, or why it is missing. Both are empty during the first attempt."""

    value: T | None = None
    error: str = ""


class DocumentCache:
    """A thread-safe, non-blocking LRU cache that fetches missing values in the background."""

    def __init__(self, ipfs: IpfsClient, max_entries: int = MAX_ENTRIES) -> None:
        self._ipfs = ipfs
        self._workers = ThreadPoolExecutor(max_workers=WORKERS, thread_name_prefix="documents")
        self._lock = threading.Lock()
        # Each value is stored with the time at which to retry.
        self._cache: LRUCache[Hashable, tuple[CachedDocument[Any], float]] = LRUCache(
            max_entries, lambda entry: min(max_entries, 1 + getattr(entry[0].value, "nbytes", 0) // ENTRY_BYTES)
        )
        self._pending: set[Hashable] = set()

    def close(self) -> None:
        """Cancel queued fetches."""
        self._workers.shutdown(wait=False, cancel_futures=True)

    def load(self, read: Callable[..., T], *args: Hashable) -> CachedDocument[T]:
        """Return the cached result of `read(ipfs, *args)`. On a cache miss, start that call."""
        key = (read, args)
        with self._lock:
            known, retry_at = self._cache.get(key) or (CachedDocument(), 0.0)
            # Retries get half of the workers, so that unavailable documents cannot starve new ones.
            limit = WORKERS // 2 if known.error else MAX_PENDING
            if retry_at <= time.monotonic() and key not in self._pending and len(self._pending) < limit:
                self._pending.add(key)
                self._workers.submit(self._fetch, read, args)
        return known

    def _fetch(self, read: Callable[..., T], args: tuple[Hashable, ...]) -> None:
        retry_delay = math.inf
        try:
            loaded = CachedDocument(read(self._ipfs, *args))
        except RefusedInputError as error:
            loaded = CachedDocument(error=str(error)[:300])
            log.warning("%s refused a document: %s", read.__name__, loaded.error)
        except HydraError as error:
            loaded = CachedDocument(error=str(error)[:300])
            retry_delay = RETRY_DELAY
        except Exception:
            log.exception("unexpected failure of %s", read.__name__)
            loaded = CachedDocument(error="an unexpected error occurred; see the log")
            retry_delay = RETRY_DELAY
        with self._lock:
            self._cache[read, args] = loaded, time.monotonic() + retry_delay
            self._pending.remove((read, args))
