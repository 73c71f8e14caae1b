"""Bootstrap peers with names, and what a node says when it cannot use one."""

import asyncio
import socket
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from hydra_node.machine.diagnostics import check_bootstrap_peer
from hydra_node.p2p import tasks
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import PeerError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport import probe
from tests.support.p2p.peers import TIMEOUT, address_of, peer


async def test_node_joins_through_a_name() -> None:
    async with peer() as first:
        text = f"/dns/localhost/tcp/{address_of(first).port}/p2p/{first.peer_id}"
        named = PeerAddress.parse(text)
        assert str(named) == text
        async with PeerNode.start(Identity.generate(), bootstrap=[named]) as second:
            assert (await second.request(first.peer_id, "echo/1", b"x")).body == b"x"


async def test_each_unusable_peer_gets_its_own_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    async with peer() as first:
        good = address_of(first)
        with socket.create_server(("127.0.0.1", 0)) as gone:
            closed = replace(good, port=gone.getsockname()[1])
        renamed = replace(good, peer_id=Identity.generate().peer_id)
        assert await check_bootstrap_peer(good) == good

        monkeypatch.setattr(probe, "time", SimpleNamespace(time=lambda: time.time() - 3600))
        causes = {
            closed: "connection refused",
            renamed: f"another peer answered: {first.peer_id}",
            good: "clock is 60 minutes behind",
        }
        for address, cause in causes.items():
            with pytest.raises(PeerError, match=cause):
                await check_bootstrap_peer(address)


def test_a_bootstrap_peer_of_the_other_ip_version_is_passed_over_on_uvloop() -> None:
    async def join() -> bytes:
        async with asyncio.timeout(TIMEOUT), peer() as first:
            known = [replace(address_of(first), host="::1"), address_of(first)]
            async with PeerNode.start(Identity.generate(), bootstrap=known) as second:
                await second.dht.wait_first_attempt()
                assert second.dht.contacts
                return bytes((await second.request(first.peer_id, "echo/1", b"x")).body)

    assert tasks.run(join()) == b"x"


async def test_a_node_without_contacts_takes_up_those_it_is_given() -> None:
    async with peer() as first, peer() as second:
        await second.dht.add_contacts([address_of(first).endpoint])
        assert [each.port for each in second.dht.contacts] == [address_of(first).port]
