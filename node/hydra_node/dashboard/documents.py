"""Documents of the store, by CID: one that is not here yet is fetched in the background and is there the next time."""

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

FETCH_SECONDS = 10.0
AGAIN_SECONDS = 15.0
"""How long one that nobody served is left alone."""
KEPT = 256


class Documents:
    """Thread-safe. `get` answers at once."""

    def __init__(self, ipfs: IpfsClient) -> None:
        self._ipfs = ipfs
        self._workers = ThreadPoolExecutor(max_workers=2, thread_name_prefix="documents")
        self._lock = threading.Lock()
        self._known: OrderedDict[str, Node] = OrderedDict()
        self._not_before: dict[str, float] = {}

    def close(self) -> None:
        """Fetch nothing more."""
        self._workers.shutdown(wait=False, cancel_futures=True)

    def get(self, cid: str) -> Node | None:
        """A dag-cbor node, or the bytes of a file; None while it is not here."""
        with self._lock:
            if cid in self._known:
                self._known.move_to_end(cid)
                return self._known[cid]
            if self._not_before.get(cid, 0.0) <= time.monotonic():
                self._not_before[cid] = math.inf  # until it is known how this went
                self._workers.submit(self._fetch, cid)
        return None

    def _fetch(self, cid: str) -> None:
        try:
            parsed = Cid.parse(cid)
            if parsed.codec is Codec.DAG_CBOR:
                document = self._ipfs.get_node(parsed, timeout=FETCH_SECONDS)
            else:
                document = self._ipfs.cat(parsed, MAX_POLICY_BYTES, timeout=FETCH_SECONDS)
        except HydraError:
            # Nobody serves it now, or it is not what it should be: the pages say so.
            self._not_before[cid] = time.monotonic() + AGAIN_SECONDS
            return
        with self._lock:
            self._known[cid] = document
            del self._not_before[cid]
            while len(self._known) > KEPT:
                self._known.popitem(last=False)
