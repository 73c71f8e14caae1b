"""Which addresses a node gives to others, from what others saw of it."""

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.reachability import Seen, Witness, addresses, own_hosts

ME, *OTHERS = (Identity.from_seed(bytes([n]) * 32).peer_id for n in range(5))
HOME = PeerAddress("192.168.1.7", 4001, ME)
RELAYS = [PeerAddress(f"203.0.113.{n}", 4001, peer) for n, peer in enumerate(OTHERS, 1)]


def saw(place: int, host: str, failure: str = "", relays: bool = True) -> Witness:
    return Witness(RELAYS[place], Seen(host, failure, relays))


def test_whom_nobody_reaches_is_reached_through_two_that_relay() -> None:
    heard = [saw(0, "8.8.8.8", "no answer"), saw(1, "8.8.8.8", "no answer", relays=False), saw(2, "8.8.8.8", "late")]
    assert addresses([HOME], heard) == [HOME, RELAYS[0].through(ME), RELAYS[2].through(ME)]


def test_whom_the_world_reaches_needs_no_relay() -> None:
    heard = [saw(0, "8.8.8.8"), saw(1, "8.8.8.8", "late")]
    assert addresses([HOME], heard) == [PeerAddress("8.8.8.8", 4001, ME), HOME]


def test_whom_only_its_own_network_reaches_is_reached_by_others_through_a_relay() -> None:
    assert addresses([HOME], [saw(0, HOME.host)]) == [HOME, RELAYS[0].through(ME)]


def test_the_ways_through_relays_are_not_crowded_out_by_own_addresses() -> None:
    own = [PeerAddress(f"10.0.0.{n}", 4001, ME) for n in range(1, 9)]
    assert [a.relay for a in addresses(own, [saw(0, "10.0.0.1"), saw(1, "10.0.0.1")])][-2:] == OTHERS[:2]


@pytest.mark.parametrize("bound", ["127.0.0.1", "::1", "192.0.2.1"])
def test_a_socket_bound_to_one_address_is_dialled_there(bound: str) -> None:
    assert own_hosts(bound) == [bound]


def test_a_socket_bound_to_all_interfaces_is_dialled_at_an_address_that_exists() -> None:
    assert "127.0.0.1" in own_hosts("0.0.0.0")
    assert "0.0.0.0" not in own_hosts("0.0.0.0")
