"""Nodes bound to IPv6 and wildcard addresses."""

import asyncio
import socket

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.bulk.stream import InboundPayload
from hydra_node.p2p.bulk.transport import BulkTransport
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from tests.support.p2p.peers import address_of, peer, request_dial_back, until

PAYLOAD = bytes(range(256)) * 10_000


def has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")


async def check_payload(source: PeerNode, target: PeerNode) -> None:
    """Send a payload over a bulk connection and check that it arrives."""
    got = asyncio.Event()
    loop = asyncio.get_running_loop()

    def read(sender: PeerId, header: bytes, payload: InboundPayload) -> None:
        if (sender, bytes(payload.read())) == (source.peer_id, PAYLOAD):
            loop.call_soon_threadsafe(got.set)

    async with BulkTransport(target, "test/1", read), BulkTransport(source, "test/1", read) as bulk:
        await bulk.send(target.peer_id, b"", PAYLOAD)
        async with asyncio.timeout(30):
            await got.wait()


@needs_ipv6
async def test_peers_find_each_other_and_talk_over_ipv6() -> None:
    async with peer(host="::1") as a, peer(a, host="::1") as b, peer(a, host="::1") as c:
        assert str(address_of(a)).startswith("/ip6/::1/tcp/")
        assert (await b.request(a.peer_id, "echo/1", b"x", PAYLOAD)).payload == PAYLOAD
        assert (await b.request(c.peer_id, "echo/1", b"through the DHT")).body == b"through the DHT"
        await until(lambda: len(c.dht.contacts) == 2)
        assert await b.dht.publish("k", b"v", 600) == 2
        assert [record.value for record in await c.dht.find("k")] == [b"v"]
        assert (await request_dial_back(b, address_of(a))).failure == "", "dial-back succeeds"
        await check_payload(b, c)


@needs_ipv6
async def test_a_node_on_all_interfaces_joins_peers_of_both_families() -> None:
    async with peer(host="::") as both:
        old, new = (PeerAddress(host, address_of(both).port, both.peer_id) for host in ("127.0.0.1", "::1"))
        async with peer() as one, peer(host="::1") as other:
            one.set_extra_bootstrap([old])
            other.set_extra_bootstrap([new])
            assert not (await request_dial_back(one, old)).failure
            assert not (await request_dial_back(other, new)).failure
            await until(lambda: len(both.dht.contacts) == 2)
            assert {contact.host for contact in both.dht.contacts} == {"127.0.0.1", "::1"}
            assert (await one.request(other.peer_id, "echo/1", b"x")).body == b"x"
            await check_payload(one, both)


@pytest.mark.parametrize(
    ("all_interfaces", "here", "router"),
    [
        ("0.0.0.0", "127.0.0.1", "192.0.2.1"),
        pytest.param("::", "::1", "2001:db8::1", marks=needs_ipv6),
    ],
)
async def test_bulk_reaches_node_that_advertises_its_nat_address(all_interfaces: str, here: str, router: str) -> None:
    async with (
        peer(host=all_interfaces, options=PeerOptions(advertise=router)) as target,
        peer(host=here) as source,
    ):
        source.add_addresses([PeerAddress(here, address_of(target).port, target.peer_id)])
        await check_payload(source, target)
