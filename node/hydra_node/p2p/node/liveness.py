"""Periodic liveness probes that remove departed peers from the peer store.

Only a refused connection or a different peer ID proves that a peer has left. A timeout may mean that this node is
offline, in which case it needs its known peers to rejoin. The most recently seen unresponsive peers are therefore kept,
and failures are not counted while no peer at all responds.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from enum import Enum, auto

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import PeerError, WrongPeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.reachability import dial
from hydra_node.p2p.transport.peerstore import PeerStore

PROBE_INTERVAL = 120.0
"""Seconds between rounds, which gives a restarting peer several minutes before it is removed."""
BATCH_SIZE = 16
MAX_FAILURES = 3
"""Consecutive failed probes before a peer may be removed."""
MAX_UNRESPONSIVE = 64


class ProbeResult(Enum):
    ALIVE = auto()
    GONE = auto()
    UNRESPONSIVE = auto()


async def probe(address: PeerAddress) -> ProbeResult:
    """Probe an address. Reaching a relay says nothing about the peer behind it."""
    at = address if address.relay is None else PeerAddress(address.host, address.port, address.relay)
    try:
        await dial(at)
    except (ConnectionRefusedError, WrongPeerError):
        return ProbeResult.GONE
    except (OSError, PeerError):
        return ProbeResult.UNRESPONSIVE
    return ProbeResult.ALIVE if address.relay is None else ProbeResult.UNRESPONSIVE


class LivenessProber:
    """Probes the peer store round-robin, skipping `local_id` and `connected` peers. `protected` peers are kept."""

    def __init__(
        self,
        local_id: PeerId,
        peerstore: PeerStore,
        connected: Callable[[], Collection[PeerId]],
        protected: Collection[PeerId] = (),
        probe: Callable[[PeerAddress], Awaitable[ProbeResult]] = probe,
    ) -> None:
        self._local_id = local_id
        self._peerstore = peerstore
        self._connected = connected
        self._protected = protected
        self._probe = probe
        self._failures: dict[PeerId, int] = {}
        """Consecutive failures per peer, most recently probed last."""
        self._alive: set[PeerId] = set()
        """Peers that responded to their latest probe."""

    async def run(self) -> None:
        """Probe periodically until canceled."""
        while True:
            await asyncio.sleep(PROBE_INTERVAL)
            await self.round()

    async def round(self) -> None:
        """Probe the next batch of peers."""
        batch = self._next_batch()
        results = dict(zip(batch, await asyncio.gather(*map(self._probe_peer, batch)), strict=True))
        alive = {peer for peer, result in results.items() if result is ProbeResult.ALIVE}
        self._alive = self._alive.intersection(self._failures).difference(batch) | alive
        isolated = not (self._alive or self._connected())
        for peer in batch:
            failures = self._failures.pop(peer)
            self._failures[peer] = 0 if peer in alive else failures + (not isolated)
        if not isolated:
            self._prune({peer for peer, result in results.items() if result is ProbeResult.GONE})

    def _next_batch(self) -> list[PeerId]:
        """Select disconnected peers that were never probed or least recently probed."""
        connected = {self._local_id, *self._connected()}
        absent = dict.fromkeys(peer for peer in self._peerstore.peers() if peer not in connected)
        probed = {peer: failures for peer, failures in self._failures.items() if peer in absent}
        self._failures = {peer: 0 for peer in absent if peer not in probed} | probed
        return list(self._failures)[:BATCH_SIZE]

    async def _probe_peer(self, peer: PeerId) -> ProbeResult:
        """Probe all of a peer's addresses. If it is alive, remove the stale ones."""
        addresses = self._peerstore.get(peer)
        results = await asyncio.gather(*map(self._probe, addresses))
        gone = [address for address, result in zip(addresses, results, strict=True) if result is ProbeResult.GONE]
        if ProbeResult.ALIVE in results:
            self._peerstore.remove(gone)
            return ProbeResult.ALIVE
        return ProbeResult.GONE if len(gone) == len(addresses) else ProbeResult.UNRESPONSIVE

    def _prune(self, gone: Collection[PeerId]) -> None:
        """Remove repeatedly failing peers: all that are gone, and the least recently seen unresponsive ones."""
        missing = [peer for peer in self._peerstore.peers() if self._failures.get(peer, 0) >= MAX_FAILURES]
        unresponsive = [peer for peer in missing if peer not in gone]
        for peer in {*gone, *unresponsive[MAX_UNRESPONSIVE:]}.intersection(missing).difference(
            self._protected, self._connected()
        ):
            self._peerstore.remove(self._peerstore.get(peer))
