"""Peers behind real NAT routers."""

import logging
import select
import socket
from dataclasses import replace

import msgspec
import pytest

from harness.homes import Home, Homes, Public
from harness.networks import ip
from hydra_node.machine.diagnostics import check_network
from hydra_node.p2p.errors import RemoteError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.nat import port_mapping, reachability
from hydra_node.p2p.nat.upgrade import PUNCH_PROTOCOL, REVERSE_PROTOCOL
from tests.support.p2p.sites import Site, internet

pytestmark = pytest.mark.slow

SIZE = 1_000_000
SYMMETRIC = Home(symmetric=True)


def introduce(relay: Site, caller: Site, callee: Site) -> None:
    """Start the three, and have the caller find the callee by its peer ID alone."""
    relay.start()
    caller.start(relay.address)
    callee.start(relay.address)
    caller.settle()
    callee.settle()
    caller.run(caller.node.request(callee.node.peer_id, "echo/1"))


def forwarded(network: Homes, host: int) -> int:
    """Return the number of ports that a router has opened."""
    return network.on_router(host, "nft list chain inet filter prerouting_miniupnpd").count("dnat")


@pytest.mark.parametrize(
    ("first", "second", "rtt"),
    [
        pytest.param(Home(), Home(), 0.0, id="punched"),
        pytest.param(Home(), Home(), 0.2, id="punched-far-apart"),
        pytest.param(Home(rejects=True), Home(rejects=True), 0.05, id="punched-despite-rejections"),
        pytest.param(Home(udp=False), Home(udp=False), 0.05, id="punched-without-udp"),
        pytest.param(replace(SYMMETRIC, ipv6=True), replace(SYMMETRIC, ipv6=True), 0.05, id="ipv6"),
        pytest.param(Home(ipv6=True), Home(), 0.05, id="ipv6-on-one-side"),
        pytest.param(SYMMETRIC, Home(upnp=True), 0.05, id="to-a-mapped-port"),
        pytest.param(Home(upnp=True), SYMMETRIC, 0.05, id="back-to-a-mapped-port"),
        pytest.param(Public(), SYMMETRIC, 0.05, id="back-to-a-server"),
    ],
)
def test_payloads_bypass_the_relay(first: Home | Public, second: Home, rtt: float) -> None:
    with internet(Public(), first, second, rtt=rtt) as (network, (relay, caller, callee)):
        introduce(relay, caller, callee)
        caller.wait(lambda: caller.node.remote_host(callee.node.peer_id))
        caller.send(callee, SIZE)
        assert network.sent[0] < SIZE / 5
        relay.stop()
        callee.send(caller, SIZE)


def test_symmetric_nat_is_relayed_until_a_later_attempt_succeeds(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "hydra_node")
    with internet(Public(), SYMMETRIC, Home()) as (network, (relay, caller, callee)):
        introduce(relay, caller, callee)
        caller.wait(lambda: "one of the routers may be a symmetric NAT" in caplog.text)
        caller.send(callee, SIZE)
        assert relay.node.relay.bytes_relayed > SIZE
        network.on_router(1, "nft insert rule inet filter postrouting oifname net0 masquerade")
        caller.wait(lambda: caller.node.remote_host(callee.node.peer_id))


def test_homes_join_over_ipv6_alone() -> None:
    with internet(Public(ipv6=True), Home(ipv6=True), Home(ipv6=True)) as (network, (relay, caller, callee)):
        relay.start(host=network.address6(0))
        caller.start(relay.address)
        callee.start(relay.address)
        callee.settle()
        caller.send(callee, SIZE)
        caller.wait(lambda: caller.node.remote_host(callee.node.peer_id) == network.address6(2))


def test_mapping_is_renewed_and_then_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_mapping, "LEASE_SECONDS", 2)
    monkeypatch.setattr(reachability, "CHECK_SECONDS", 6.0)
    with internet(Public(), Home(upnp=True)) as (network, (server, home)):
        server.start()
        home.start(server.address)
        server.wait(lambda: forwarded(network, 1) == 2)
        server.wait(lambda: forwarded(network, 1) == 0)  # as it would if the process were killed
        monkeypatch.setattr(port_mapping, "LEASE_SECONDS", 600)
        server.wait(lambda: forwarded(network, 1) == 2)
        home.stop()
        assert forwarded(network, 1) == 0


def test_another_port_is_mapped_if_a_second_machine_in_the_home_has_taken_it() -> None:
    with internet(Public(), Home(upnp=True)) as (network, (server, home)):
        with network.joined(1):
            ip("address", "add", "192.168.1.3/24", "dev", "net0")
            ip("route", "add", "192.168.1.1", "dev", "net0", "src", "192.168.1.3")
            taken = port_mapping.PortMapping(4001)
            home.run(taken.renew())
            assert taken.external_port == 4001, taken.failure
            ip("address", "delete", "192.168.1.3/24", "dev", "net0")
        server.start()
        home.start(server.address, port=4001)
        home.settle()
        assert home.node.reachability.confirmed[0].port != 4001


def test_first_node_maps_the_port_that_it_announces() -> None:
    with internet(Home(upnp=True), Home()) as (network, (first, second)):
        first.start(advertise=network.address(0))
        first.wait(lambda: first.node.reachability.mapping.external_port)
        second.start(first.address)
        second.send(first, SIZE)


@pytest.mark.parametrize("host", ["127.0.0.1", "::"])
def test_port_stays_closed_on_loopback_or_without_peers_on_the_internet(host: str) -> None:
    with internet(Public(), Home(upnp=True)) as (network, (server, home)):
        server.start()
        home.start(host=host)
        home.run(home.node.reachability.observe([server.address] if host == "127.0.0.1" else []))
        home.run(home.node.reachability.map_port())
        assert forwarded(network, 1) == 0


def test_stranger_cannot_direct_a_peer_into_its_own_network() -> None:
    with internet(Public(), SYMMETRIC, Home(ipv6=True)) as (network, (relay, stranger, victim)):
        introduce(relay, stranger, victim)
        with network.joined(2):
            private = socket.create_server(("::", 8080), family=socket.AF_INET6, dualstack_ipv6=True)

        def ask(protocol: str, request: object) -> None:
            stranger.run(stranger.node.request(victim.node.peer_id, protocol, msgspec.msgpack.encode(request)))

        claimed = victim.run(victim.node.resolve(stranger.node.peer_id))
        assert claimed and all(address.host != "127.0.0.1" for address in claimed)
        with private:
            for host in ("127.0.0.1", "::1", "::ffff:7f00:1", victim.address.host, network.address6(2)):
                ask(REVERSE_PROTOCOL, [[(host, 8080)]])
                with pytest.raises(RemoteError, match="local or private"):
                    ask(PUNCH_PROTOCOL, (host, 8080))
            assert not select.select([private], (), (), 0)[0]


@pytest.mark.parametrize(
    ("kind", "relay_limit", "expected"),
    [
        (Public(), 0, "directly at 11.0.1.2 port"),
        (Home(upnp=True), 0, "which the router opened with UPnP"),
        (Home(), 1e6, "by hole punching"),
        (SYMMETRIC, 1e6, "through the relay"),
        (Home(udp=False), 1e6, "UDP is blocked"),
        (Home(), 0, "not at all"),
    ],
)
def test_doctor_says_how_a_peer_is_reached(kind: Home | Public, relay_limit: float, expected: str) -> None:
    with internet(Public(), kind) as (_, (relay, patient)):
        relay.start(relay_limit=relay_limit)
        findings = patient.run(check_network("", [str(relay.address)]))
    assert any(expected in finding.found for finding in findings), findings
    problems = "".join(finding.problem for finding in findings)
    assert ("forward port" in problems) == bool(problems) == (expected == "not at all")


def test_doctor_notices_double_nat() -> None:
    with internet(Public(), Home(upnp=True)) as (network, (relay, patient)):
        # The router's own address becomes private, while its packets still reach the internet from the public one.
        network.on_router(
            1,
            "ip -4 address flush dev net0",
            "ip address add 100.64.0.2/24 dev net0",
            f"ip address add {network.address(1)}/24 dev net0",
            "ip route add default via 11.0.1.1",
        )
        relay.start()
        assert "double NAT" in patient.run(check_network("", [str(relay.address)]))[-1].found


def test_doctor_says_why_no_peer_is_usable(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RES_OPTIONS", "timeout:1 attempts:1")
    with internet(Public(), Home()) as (_, (server, home)):
        server.start()
        causes = {
            "DNS cannot resolve peer.invalid": replace(server.address, host="peer.invalid"),
            "timed out": replace(server.address, host="11.9.9.9"),
            "connection refused": replace(server.address, port=1),
            "another peer answered": replace(server.address, peer_id=Identity.generate().peer_id),
        }
        home.start(causes["timed out"])
        problem = home.run(check_network("", [str(address) for address in causes.values()]))[-1].problem
        home.wait(lambda: "See: hydra-node doctor" in caplog.text)
    for cause in causes:
        assert cause in problem
