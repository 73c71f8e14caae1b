"""A cache of documents by CID."""

from __future__ import annotations

import math
import threading
import time
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor

from hydra_node.campaigns.policy import MAX_POLICY_BYTES
from hydra_node.errors import HydraError
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.dag import Node
from hydra_node.storage.kubo.client import IpfsClient

FETCH_TIMEOUT = 10.0
RETRY_DELAY = 15.0
"""Delay before retrying a failed fetch."""
MAX_ENTRIES = 256


class DocumentCache:
    """A thread-safe, non-blocking LRU cache that fetches missing documents in the background."""

    def __init__(self, ipfs: IpfsClient) -> None:
        self._ipfs = ipfs
        self._workers = ThreadPoolExecutor(max_workers=2, thread_name_prefix="documents")
        self._lock = threading.Lock()
        self._cache: OrderedDict[str, Node] = OrderedDict()
        self._not_before: dict[str, float] = {}

    def close(self) -> None:
        """Cancel queued fetches."""
        self._workers.shutdown(wait=False, cancel_futures=True)

    def get(self, cid: str) -> Node | None:
        """Return a DAG-CBOR node or a file's bytes. On a cache miss, start a fetch and return None."""
        with self._lock:
            if cid in self._cache:
                self._cache.move_to_end(cid)
                return self._cache[cid]
            if self._not_before.get(cid, 0.0) <= time.monotonic():
                self._not_before[cid] = math.inf  # Fetch in flight.
                self._workers.submit(self._fetch, cid)
        return None

    def _fetch(self, cid: str) -> None:
        try:
            parsed = Cid.parse(cid)
            if parsed.codec is Codec.DAG_CBOR:
                document = self._ipfs.get_node(parsed, timeout=FETCH_TIMEOUT)
            else:
                document = self._ipfs.cat(parsed, MAX_POLICY_BYTES, timeout=FETCH_TIMEOUT)
        except HydraError:
            # The pages show a missing or invalid document as unavailable.
            self._not_before[cid] = time.monotonic() + RETRY_DELAY
            return
        with self._lock:
            self._cache[cid] = document
            del self._not_before[cid]
            while len(self._cache) > MAX_ENTRIES:
                self._cache.popitem(last=False)
