"""Peers that sent bytes which are not what they were asked for: not asked again for a month, also after a restart."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from threading import Lock

from hydra_node.p2p.errors import InvalidPeerIdError
from hydra_node.p2p.identity import PeerId, parse_peer_id
from hydra_node.p2p.transport.peerstore import read_json, write_json

MAX_LIARS = 4096
BAN_SECONDS = 30 * 86_400.0
"""A disk that decayed may have been replaced since."""


class BanList:
    """A set of peer ids, kept in `file` if one is given; the oldest leave when it is full. Safe for several threads.

    `clock` gives seconds since 1970.
    """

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
        """All of them."""
        now = self._clock()
        with self._lock:
            return frozenset(peer for peer, until in self._until.items() if until > now)

    def add(self, peer: PeerId) -> None:
        """Remember a peer, on the disk when this returns."""
        if peer in self:
            return
        with self._lock:
            self._until.pop(peer, None)
            self._until[peer] = self._clock() + BAN_SECONDS
            while len(self._until) > MAX_LIARS:
                self._until.popitem(last=False)
            if self._file:
                write_json(self._file, dict(self._until))


def _bans(stored: dict[object, object]) -> dict[PeerId, float]:
    """The bans among stored values, and when they end; what is none is left out."""
    found = {}
    for peer, until in stored.items():
        if isinstance(peer, str) and isinstance(until, int | float):
            try:
                found[parse_peer_id(peer)] = float(until)
            except InvalidPeerIdError:
                continue
    return found
