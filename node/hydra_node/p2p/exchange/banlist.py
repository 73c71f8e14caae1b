"""Persistent 30-day bans for peers that served corrupt blocks."""

import time
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from threading import Lock

from hydra_node.p2p.errors import InvalidPeerIdError
from hydra_node.p2p.identity import PeerId, parse_peer_id
from hydra_node.p2p.transport.peerstore import read_json, write_json

MAX_BANS = 4096
BAN_SECONDS = 30 * 86_400.0
"""Bans expire because the cause may be a failing disk that gets replaced."""


class BanList:
    """A thread-safe set of banned peers, saved to `file`, that evicts the oldest. `clock` returns Unix time."""

    def __init__(self, file: Path | None = None, clock: Callable[[], float] = time.time) -> None:
        self._file = file
        self._clock = clock
        self._lock = Lock()
        stored = read_json(file) if file else None
        self._until = OrderedDict(_bans(stored if isinstance(stored, dict) else {}))

    def __contains__(self, peer: PeerId) -> bool:
        return self._until.get(peer, 0.0) > self._clock()

    @property
    def peers(self) -> frozenset[PeerId]:
        now = self._clock()
        with self._lock:
            return frozenset(peer for peer, until in self._until.items() if until > now)

    def add(self, peer: PeerId) -> None:
        """Ban a peer and persist the ban before returning."""
        if peer in self:
            return
        with self._lock:
            self._until.pop(peer, None)
            self._until[peer] = self._clock() + BAN_SECONDS
            while len(self._until) > MAX_BANS:
                self._until.popitem(last=False)
            if self._file:
                write_json(self._file, dict(self._until))


def _bans(stored: dict[object, object]) -> dict[PeerId, float]:
    """Parse saved bans into expiry times, skipping invalid entries."""
    found = {}
    for peer, until in stored.items():
        if isinstance(peer, str) and isinstance(until, int | float):
            try:
                found[parse_peer_id(peer)] = float(until)
            except InvalidPeerIdError:
                continue
    return found
