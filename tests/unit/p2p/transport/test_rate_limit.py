"""Cookies, rate limits and routing table admission."""

import os
from types import SimpleNamespace

import pytest

from hydra_node.p2p.dht.messages import Contact, Response, decode, encode, node_id_of, sign, verify_response
from hydra_node.p2p.dht.rpc import MAX_IN_BUCKET, MAX_IN_TABLE, RoutingTable
from hydra_node.p2p.errors import InvalidDatagramError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport import rate_limit
from hydra_node.p2p.transport.rate_limit import (
    BURST,
    COOKIE_SECONDS,
    REQUESTS_PER_SECOND,
    Cookies,
    RateLimit,
    subnet_of,
)

HERE = bytes(20)


def table() -> RoutingTable:
    async def call_ping(node: object) -> None:
        raise AssertionError("no bucket is full")

    return RoutingTable(HERE, SimpleNamespace(call_ping=call_ping), lambda: 0.0)


def test_cookie_is_bound_to_address_and_expires() -> None:
    cookies = Cookies()
    cookie = cookies.make("192.0.2.1", 4001, 1000.0)
    assert cookies.verify(cookie, "192.0.2.1", 4001, 1000.0 + COOKIE_SECONDS)
    assert not cookies.verify(cookie, "192.0.2.1", 4002, 1000.0)
    assert not cookies.verify(cookie, "192.0.2.2", 4001, 1000.0)
    assert not cookies.verify(cookie, "192.0.2.1", 4001, 1000.0 + 2 * COOKIE_SECONDS)
    assert not Cookies().verify(cookie, "192.0.2.1", 4001, 1000.0)
    assert not cookies.verify(b"", "192.0.2.1", 4001, 1000.0)


def test_rate_limit_is_per_subnet() -> None:
    limit = RateLimit()
    assert sum(limit.allow(subnet_of(f"8.8.8.{n % 256}"), 0.0) for n in range(2 * int(BURST))) == BURST
    assert limit.allow(subnet_of("8.8.9.1"), 0.0)
    assert sum(limit.allow(subnet_of("8.8.8.8"), 1.0) for _ in range(int(BURST))) == REQUESTS_PER_SECOND
    assert all(limit.allow("127.0.0.1", 0.0) for _ in range(2 * int(BURST)))


def test_a_machine_in_the_local_network_uses_up_only_its_own_rate() -> None:
    limit = RateLimit()
    assert sum(limit.allow(subnet_of("192.168.1.66"), 0.0) for _ in range(2 * int(BURST))) == BURST
    assert limit.allow(subnet_of("192.168.1.67"), 0.0)


@pytest.mark.parametrize(
    ("host", "network"),
    [
        ("8.8.8.8", "080808"),
        ("::ffff:8.8.8.8", "080808"),
        ("2001:4860:4860::1", "200148604860"),
        *((local, local) for local in ("10.0.0.1", "100.64.0.1", "169.254.0.1", "fd00::1", "::1")),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("no host", ""),
    ],
)
def test_subnets(host: str, network: str) -> None:
    assert subnet_of(host) == network


def test_public_ipv6_addresses_count_apart_only_on_this_machines_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "local_hosts", lambda _: ["192.168.1.2", "2a02:8100:1:2::10"])
    monkeypatch.setattr(rate_limit, "_own_links", rate_limit._own_links.__wrapped__)
    assert subnet_of("2a02:8100:1:2::11") != subnet_of("2a02:8100:1:2::12")
    assert subnet_of("2a02:8100:1:3::11") == subnet_of("2a02:8100:1:4::12")


def test_a_machine_in_the_local_network_cannot_fill_the_routing_table() -> None:
    ours = table()
    assert sum(ours.add(Contact(os.urandom(20), "192.168.1.66", port)) for port in range(1, 200)) <= MAX_IN_TABLE
    assert ours.add(Contact(os.urandom(20), "192.168.1.67", 1))


def test_routing_table_limits_nodes_per_subnet() -> None:
    ours = table()
    entered = [ours.add(Contact(os.urandom(20), "8.8.8.8", port)) for port in range(1, 200)]
    assert sum(entered) <= MAX_IN_TABLE
    assert ours.add(Contact(os.urandom(20), "9.9.9.9", 1)), "other subnets are still accepted"
    one_bucket = table()
    assert sum(one_bucket.add(Contact(os.urandom(20), "8.8.8.8", p)) for p in (1, 2, 3)) == MAX_IN_BUCKET


def test_an_address_holds_one_node_and_a_node_one_address() -> None:
    ours = table()
    first, second = os.urandom(20), os.urandom(20)
    ours.add(Contact(first, "127.0.0.1", 1))
    ours.add(Contact(second, "127.0.0.1", 1))
    assert ours.contacts() == [Contact(second, "127.0.0.1", 1)]
    assert not ours.add(Contact(second, "127.0.0.1", 2)), "a moved node is not new"
    assert ours.contacts() == [Contact(second, "127.0.0.1", 2)]
    ours.remove(("127.0.0.1", 2))
    assert ours.contacts() == []
    assert not ours.responsive([Contact(second, "127.0.0.1", 2)])


def test_response_node_id_must_match_signing_key() -> None:
    victim, attacker = Identity.generate(), Identity.generate()
    with pytest.raises(InvalidDatagramError):
        verify_response(sign(attacker, Response(bytes(8), node_id_of(victim.peer_id))), {bytes(8)})
    good = Response(bytes(8), node_id_of(attacker.peer_id))
    assert verify_response(sign(attacker, good), {bytes(8)}) == good
    with pytest.raises(InvalidDatagramError, match="unsolicited response"):
        verify_response(sign(attacker, good), {b"another!"})


@pytest.mark.parametrize(("count", "rule"), [(17, "length <= 16"), (1000, "at most 8192")])
def test_response_with_too_many_contacts_is_rejected(count: int, rule: str) -> None:
    nodes = [Contact(os.urandom(20), "9.9.9.9", 4001)] * count
    with pytest.raises(InvalidDatagramError, match=rule):
        decode(encode(Response(bytes(8), HERE, nodes=nodes)))
