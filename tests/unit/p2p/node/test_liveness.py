"""Liveness probes remove departed peers but keep enough to rejoin the network."""

from collections import Counter

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.liveness import BATCH_SIZE, MAX_FAILURES, MAX_UNRESPONSIVE, LivenessProber, ProbeResult
from hydra_node.p2p.transport.peerstore import PeerStore

PEERS = [Identity.from_seed(number.to_bytes(32)).peer_id for number in range(MAX_UNRESPONSIVE + 2 * BATCH_SIZE)]
ME = Identity.from_seed(b"me".rjust(32)).peer_id
ADDRESSES = [PeerAddress("192.0.2.1", 4001 + number, peer) for number, peer in enumerate(PEERS)]


class World:
    """A peer store whose peers are all gone, except those with another result in `at`."""

    def __init__(self, count: int, *, protected: tuple[PeerId, ...] = ()) -> None:
        self.peerstore = PeerStore()
        self.peerstore.add(ADDRESSES[:count])
        self.at: dict[PeerAddress, ProbeResult] = {}
        self.otherwise = ProbeResult.GONE
        self.connected: list[PeerId] = []
        self.calls: Counter[PeerAddress] = Counter()
        self._prober = LivenessProber(ME, self.peerstore, lambda: self.connected, protected, self._probe)

    async def rounds(self, count: int) -> set[PeerId]:
        """Run probe rounds and return the remaining peers."""
        for _ in range(count):
            await self._prober.round()
        return set(self.peerstore.peers())

    async def _probe(self, address: PeerAddress) -> ProbeResult:
        self.calls[address] += 1
        return self.at.get(address, self.otherwise)


async def test_departed_peer_is_removed_after_repeated_failures() -> None:
    world = World(3)
    world.at[ADDRESSES[0]] = ProbeResult.ALIVE
    assert await world.rounds(MAX_FAILURES - 1) == set(PEERS[:3])
    assert await world.rounds(1) == {PEERS[0]}


async def test_every_peer_is_probed() -> None:
    world = World(2 * BATCH_SIZE + 1)
    world.at[ADDRESSES[5]] = ProbeResult.ALIVE
    assert await world.rounds(4 * MAX_FAILURES) == {PEERS[5]}


async def test_isolated_node_removes_no_peers() -> None:
    world = World(3)
    world.at[ADDRESSES[0]] = ProbeResult.ALIVE
    await world.rounds(1)
    world.at.clear()
    assert await world.rounds(10 * MAX_FAILURES) == set(PEERS[:3])


async def test_offline_node_keeps_peers_whose_addresses_reach_other_machines() -> None:
    world = World(2)
    world.connected, world.otherwise = [PEERS[1]], ProbeResult.UNRESPONSIVE
    await world.rounds(MAX_FAILURES)
    world.connected, world.otherwise = [], ProbeResult.GONE
    assert await world.rounds(MAX_FAILURES) == set(PEERS[:2])


async def test_own_address_does_not_count_as_connectivity() -> None:
    world = World(2)
    own = PeerAddress("192.0.2.1", 4000, ME)
    world.peerstore.add([own])
    world.at[own] = ProbeResult.ALIVE
    assert await world.rounds(MAX_FAILURES) == {ME, *PEERS[:2]}
    assert own not in world.calls


async def test_success_resets_failure_count() -> None:
    world = World(2)
    world.connected = [PEERS[1]]
    await world.rounds(MAX_FAILURES - 1)
    world.at[ADDRESSES[0]] = ProbeResult.ALIVE
    await world.rounds(1)
    world.at.clear()
    assert await world.rounds(MAX_FAILURES - 1) == set(PEERS[:2])
    assert await world.rounds(1) == {PEERS[1]}


async def test_most_recent_unresponsive_peers_are_kept() -> None:
    world = World(len(PEERS))
    world.otherwise = ProbeResult.UNRESPONSIVE
    world.connected = [PEERS[0]]
    assert await world.rounds(MAX_FAILURES * len(PEERS)) == {PEERS[0], *PEERS[-MAX_UNRESPONSIVE:]}


async def test_bootstrap_peers_are_never_removed() -> None:
    world = World(3, protected=(PEERS[1],))
    world.connected = [PEERS[0]]
    assert await world.rounds(2 * MAX_FAILURES) == {PEERS[0], PEERS[1]}


@pytest.mark.parametrize("answer", [ProbeResult.ALIVE, ProbeResult.UNRESPONSIVE])
async def test_stale_address_of_a_live_peer_is_removed_immediately(answer: ProbeResult) -> None:
    world = World(1)
    moved = PeerAddress("192.0.2.2", 4001, PEERS[0])
    world.peerstore.add([moved])
    world.at[moved] = answer
    await world.rounds(1)
    assert world.peerstore.get(PEERS[0]) == ((moved,) if answer is ProbeResult.ALIVE else (moved, ADDRESSES[0]))


async def test_connected_peers_are_not_probed() -> None:
    world = World(2)
    world.connected = [PEERS[0]]
    await world.rounds(1)
    assert world.calls == {ADDRESSES[1]: 1}
