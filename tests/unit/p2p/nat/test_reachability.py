"""Selection of advertised addresses from dial-back results."""

from dataclasses import replace
from unittest.mock import AsyncMock, MagicMock

import pytest

from harness.identities import seeded_identity
from hydra_node.p2p.address import PeerAddress, local_hosts
from hydra_node.p2p.nat.reachability import DialBackReport, DialBackResult, Reachability, addresses

ME, *OTHERS = (seeded_identity(bytes([n]) * 32).peer_id for n in range(5))
HOME = PeerAddress("192.168.1.7", 4001, ME)
RELAYS = [PeerAddress(f"203.0.113.{n}", 4001, peer) for n, peer in enumerate(OTHERS, 1)]


def saw(place: int, host: str, failure: str = "", relays: bool = True) -> DialBackReport:
    return DialBackReport(RELAYS[place], 4001, DialBackResult(host, failure, relays))


def test_undialable_node_advertises_two_relays() -> None:
    heard = [saw(0, "8.8.8.8", "no answer"), saw(1, "8.8.8.8", "no answer", relays=False), saw(2, "8.8.8.8", "late")]
    assert addresses([HOME], heard) == [HOME, RELAYS[0].circuit_to(ME), RELAYS[2].circuit_to(ME)]


def test_public_node_needs_no_relay() -> None:
    heard = [saw(0, "8.8.8.8"), saw(1, "8.8.8.8"), saw(2, "2a0e:1::2", "late")]
    assert addresses([HOME], heard) == [PeerAddress("8.8.8.8", 4001, ME), HOME]


def test_node_that_is_open_only_over_ipv6_keeps_its_relay() -> None:
    assert RELAYS[0].circuit_to(ME) in addresses([HOME], [saw(0, "2a0e:1::2")])


def test_private_node_advertises_a_relay() -> None:
    assert addresses([HOME], [saw(0, HOME.host)]) == [HOME, RELAYS[0].circuit_to(ME)]


def test_local_addresses_do_not_displace_relay_addresses() -> None:
    own = [PeerAddress(f"10.0.0.{n}", 4001, ME) for n in range(1, 9)]
    assert [a.relay for a in addresses(own, [saw(0, "10.0.0.1"), saw(1, "10.0.0.1")])][-2:] == OTHERS[:2]


@pytest.mark.parametrize("bound", ["127.0.0.1", "::1", "192.0.2.1"])
def test_specific_bind_address_is_advertised(bound: str) -> None:
    assert local_hosts(bound) == [bound]


def test_wildcard_bind_expands_to_interface_addresses() -> None:
    assert "127.0.0.1" in local_hosts("0.0.0.0")
    assert "0.0.0.0" not in local_hosts("0.0.0.0")


async def test_one_false_success_costs_neither_the_relays_nor_the_port_mapping() -> None:
    honest = replace(saw(0, "8.8.8.8", "no answer"), at=PeerAddress("9.9.9.9", 4001, OTHERS[0]))
    node = Reachability(MagicMock(), HOME, None, relays=False)
    node.reports = [honest, saw(1, "8.8.8.8")]
    assert honest.at.circuit_to(ME) in addresses([HOME], node.reports)
    node.mapping = router = AsyncMock(external_port=None)
    await node.map_port()
    router.renew.assert_awaited_once()


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["127.0.0.1", "8.8.8.8"], "directly at 8.8.8.8 port 4001, which the router opened with UPnP"),
        (["127.0.0.1"], "directly at 127.0.0.1 port 4001"),
    ],
)
def test_the_router_is_credited_only_with_a_public_address(hosts, expected) -> None:
    reachability = Reachability(MagicMock(), HOME, None, relays=False)
    reachability.mapping = MagicMock(external_port=4001)
    reachability.reports = [saw(place, host) for place, host in enumerate(hosts)]
    assert reachability.describe() == expected
