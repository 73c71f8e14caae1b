"""A cache that fetches documents from IPFS in background threads, so that no request to a web page waits for a peer."""

import logging
import math
import threading
import time
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from cachetools import LRUCache

from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.ipfs.blocks import Blocks

RETRY_DELAY = 15.0
"""The seconds before a failed fetch is tried again. A document that is malformed or too large is not retried."""
MAX_ENTRIES = 256
MAX_PENDING = 64
ENTRY_BYTES = 2 * 2**20
"""The size by which large values count against a `DocumentCache`'s limit on its number of entries.

A value with an `nbytes` attribute counts as `1 + nbytes // ENTRY_BYTES` entries, and any other value as one.
"""
WORKERS = 4
log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class CachedDocument[T]:
    """What a `DocumentCache` has for one document so far. Both fields are empty while the first fetch is in progress.

    Attributes:
        value: The parsed document, once it has arrived.
        error: Why the latest attempt to fetch the document has failed.
    """

    value: T | None = None
    error: str = ""


class DocumentCache:
    """A thread-safe LRU cache of parsed IPFS documents, whose lookups never block.

    A lookup that misses starts a fetch in a background thread. The web pages poll, so a later request gets the value.
    """

    def __init__(self, ipfs: Blocks, max_entries: int = MAX_ENTRIES) -> None:
        self._ipfs = ipfs
        self._workers = ThreadPoolExecutor(max_workers=WORKERS, thread_name_prefix="documents")
        self._lock = threading.Lock()
        # Each value is stored with the monotonic time at which to fetch it again, which is infinite after a success.
        self._cache: LRUCache[Hashable, tuple[CachedDocument[Any], float]] = LRUCache(
            max_entries, lambda entry: min(max_entries, 1 + getattr(entry[0].value, "nbytes", 0) // ENTRY_BYTES)
        )
        self._pending: set[Hashable] = set()

    def close(self) -> None:
        """Cancel the fetches that have not started yet, without waiting for those that have."""
        self._workers.shutdown(wait=False, cancel_futures=True)

    def load[T](self, read: Callable[..., T], *args: Hashable) -> CachedDocument[T]:
        """Return the cached result of `read(ipfs, *args)` at once. If there is none, start that call in the background.

        Args:
            read: A blocking function that fetches and parses a document. It is part of the cache's key, so it must be
                the same object in each call, and not a new lambda.
            args: The arguments of `read` after the IPFS client.
        """
        key = (read, args)
        with self._lock:
            known, retry_at = self._cache.get(key) or (CachedDocument(), 0.0)
            # Retries get half of the workers, so that unavailable documents cannot starve new ones.
            limit = WORKERS // 2 if known.error else MAX_PENDING
            if retry_at <= time.monotonic() and key not in self._pending and len(self._pending) < limit:
                self._pending.add(key)
                self._workers.submit(self._fetch, read, args)
        return known

    def _fetch[T](self, read: Callable[..., T], args: tuple[Hashable, ...]) -> None:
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
