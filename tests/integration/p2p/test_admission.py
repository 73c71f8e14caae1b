"""The peers of a hosted network talk only to those of its members."""

import contextlib
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from hydra_node.p2p.admission import MemberEntry, Membership
from hydra_node.p2p.errors import PeerUnreachableError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from hydra_node.p2p.transport import manager
from tests.support.p2p.peers import address_of, peer, until


@dataclass
class Group:
    host: PeerNode
    ann: PeerNode
    eve: PeerNode

    def key_of(self, node: PeerNode) -> bytes:
        return node.admission.membership.member.public_key


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    identity = Identity.generate()

    def options(**more: object) -> PeerOptions:
        return PeerOptions(membership=Membership(identity.peer_id, Identity.generate()), **more)

    async with contextlib.AsyncExitStack() as stack:
        host = await stack.enter_async_context(peer(identity=identity, options=options()))
        ann = await stack.enter_async_context(peer(host, options=options(client_mode=True)))
        eve = await stack.enter_async_context(peer(host, options=options()))
        started = Group(host, ann, eve)
        host.admission.update({started.key_of(each): MemberEntry() for each in (ann, eve)})
        await until(lambda: len(ann.admission.members) == len(eve.admission.members) == 2)
        yield started


async def test_a_member_without_any_address_is_reached_and_records_are_found(group: Group) -> None:
    assert (await group.eve.request(group.ann.peer_id, "echo/1", b"hello")).body == b"hello"
    await until(lambda: bool(group.eve.dht.contacts and group.ann.dht.contacts))
    assert await group.eve.dht.publish("a key", b"a value", 60) == 1
    assert [record.value for record in await group.ann.dht.find("a key")] == [b"a value"]


async def test_an_outsider_can_neither_call_nor_be_called_and_finds_no_dht(group: Group) -> None:
    async with peer() as outsider:
        for target in (
            address_of(group.host),
            address_of(group.eve),
            address_of(group.host).circuit_to(group.ann.peer_id),
        ):
            with pytest.raises(PeerUnreachableError):
                await outsider.connect(target)
        with pytest.raises(PeerUnreachableError, match="only its members"):
            await group.ann.connect(address_of(outsider))
    with socket.socket(type=socket.SOCK_DGRAM) as unused:
        unused.bind(address_of(group.host).endpoint)


async def test_a_members_pass_is_useless_to_another_peer(group: Group) -> None:
    async with peer() as thief:
        thief.transport._own_pass = group.ann.admission.membership.pass_for(group.ann.peer_id)
        with pytest.raises(PeerUnreachableError, match="only its members"):
            await thief.connect(address_of(group.eve))


async def test_a_removed_member_loses_its_direct_connections_too(group: Group) -> None:
    await group.ann.connect(address_of(group.eve))
    group.host.admission.update({group.key_of(group.ann): MemberEntry()})
    await until(lambda: not group.eve.peers)
    for target in (group.ann, group.host):
        with pytest.raises(PeerUnreachableError, match="only its members"):
            await group.eve.connect(address_of(target))


async def test_a_member_with_many_peers_displaces_only_its_own(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "MAX_PEERS", 5)
    eves, anns = (
        PeerOptions(membership=each.admission.membership, client_mode=True) for each in (group.eve, group.ann)
    )
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            await (await stack.enter_async_context(peer(group.host, options=eves))).connect(address_of(group.host))
        newcomer = await stack.enter_async_context(peer(group.host, options=anns))
        await newcomer.connect(address_of(group.host))
        assert {group.ann.peer_id, newcomer.peer_id} <= set(group.host.peers)
