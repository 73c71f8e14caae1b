"""Peers that have left are forgotten; the way back into the network is not."""

from collections import Counter

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.liveness import CALLS, MAX_SILENT, TOGETHER, Answer, RollCall
from hydra_node.p2p.transport.peerstore import PeerStore

PEERS = [Identity.from_seed(number.to_bytes(32)).peer_id for number in range(MAX_SILENT + 2 * TOGETHER)]
ME = Identity.from_seed(b"me".rjust(32)).peer_id
ADDRESSES = [PeerAddress("192.0.2.1", 4001 + number, peer) for number, peer in enumerate(PEERS)]


class World:
    """Peers of a book, all of whom have left but for those `at` other answers."""

    def __init__(self, count: int, *, lasting: tuple[PeerId, ...] = ()) -> None:
        self.book = PeerStore()
        self.book.add(ADDRESSES[:count])
        self.at: dict[PeerAddress, Answer] = {}
        self.otherwise = Answer.LEFT
        self.connected: list[PeerId] = []
        self.calls: Counter[PeerAddress] = Counter()
        self._roll_call = RollCall(ME, self.book, lambda: self.connected, lasting, self._call)

    async def rounds(self, count: int) -> set[PeerId]:
        """Who is remembered after so many rounds."""
        for _ in range(count):
            await self._roll_call.round()
        return set(self.book.peers())

    async def _call(self, address: PeerAddress) -> Answer:
        self.calls[address] += 1
        return self.at.get(address, self.otherwise)


async def test_who_has_left_is_forgotten_after_several_calls() -> None:
    world = World(3)
    world.at[ADDRESSES[0]] = Answer.HERE
    assert await world.rounds(CALLS - 1) == set(PEERS[:3])
    assert await world.rounds(1) == {PEERS[0]}


async def test_everybody_has_a_turn() -> None:
    world = World(2 * TOGETHER + 1)
    world.at[ADDRESSES[5]] = Answer.HERE
    assert await world.rounds(4 * CALLS) == {PEERS[5]}


async def test_a_node_that_nobody_answers_forgets_nobody() -> None:
    world = World(3)
    world.at[ADDRESSES[0]] = Answer.HERE
    await world.rounds(1)
    world.at.clear()
    assert await world.rounds(10 * CALLS) == set(PEERS[:3])


async def test_a_node_that_goes_offline_forgets_nobody_whose_address_means_another_machine_there() -> None:
    world = World(2)
    world.connected, world.otherwise = [PEERS[1]], Answer.SILENT
    await world.rounds(CALLS)
    world.connected, world.otherwise = [], Answer.LEFT
    assert await world.rounds(CALLS) == set(PEERS[:2])


async def test_a_node_is_no_company_to_itself() -> None:
    world = World(2)
    own = PeerAddress("192.0.2.1", 4000, ME)
    world.book.add([own])
    world.at[own] = Answer.HERE
    assert await world.rounds(CALLS) == {ME, *PEERS[:2]}
    assert own not in world.calls


async def test_an_answer_makes_up_for_missed_calls() -> None:
    world = World(2)
    world.connected = [PEERS[1]]
    await world.rounds(CALLS - 1)
    world.at[ADDRESSES[0]] = Answer.HERE
    await world.rounds(1)
    world.at.clear()
    assert await world.rounds(CALLS - 1) == set(PEERS[:2])
    assert await world.rounds(1) == {PEERS[1]}


async def test_of_the_silent_the_last_known_are_kept_because_this_machine_may_be_offline() -> None:
    world = World(len(PEERS))
    world.otherwise = Answer.SILENT
    world.connected = [PEERS[0]]
    assert await world.rounds(CALLS * len(PEERS)) == {PEERS[0], *PEERS[-MAX_SILENT:]}


async def test_the_peers_to_start_from_are_never_forgotten() -> None:
    world = World(3, lasting=(PEERS[1],))
    world.connected = [PEERS[0]]
    assert await world.rounds(2 * CALLS) == {PEERS[0], PEERS[1]}


@pytest.mark.parametrize("answer", [Answer.HERE, Answer.SILENT])
async def test_a_place_that_a_peer_has_left_is_forgotten_at_once_if_it_is_found_elsewhere(answer: Answer) -> None:
    world = World(1)
    moved = PeerAddress("192.0.2.2", 4001, PEERS[0])
    world.book.add([moved])
    world.at[moved] = answer
    await world.rounds(1)
    assert world.book.get(PEERS[0]) == ((moved,) if answer is Answer.HERE else (moved, ADDRESSES[0]))


async def test_who_is_connected_needs_no_call() -> None:
    world = World(2)
    world.connected = [PEERS[0]]
    await world.rounds(1)
    assert world.calls == {ADDRESSES[1]: 1}
