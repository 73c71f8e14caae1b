"""A member that waits to be confirmed gets no private data, whatever the chain says of its account."""

from unittest.mock import AsyncMock, Mock

import pytest

from hydra_node.p2p.admission import MemberEntry
from hydra_node.p2p.exchange.blocks import BlockExchange, BlockRefusedError
from hydra_node.p2p.node import member_list
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol import access

CONFIRMED, WAITING = MemberEntry("0xSeated"), MemberEntry("0xSeated", is_waiting=True)


def test_every_peer_learns_who_waits() -> None:
    members = {b"c" * 32: CONFIRMED, b"w" * 32: WAITING, b"h" * 32: MemberEntry(is_host=True)}
    assert member_list._decode(Message(payload=member_list._encode(Mock(members=members)))) == members


def test_an_earlier_seat_gives_no_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "row_readers", lambda _client, _job_id: {"0xSeated"})
    host = Mock()
    host.node.admission.entry_of.side_effect = [CONFIRMED, WAITING]
    assert [access.may_read_rows(host, Mock(), 1, Mock()) for _ in range(2)] == [True, False]


async def test_an_earlier_seat_gives_no_blocks() -> None:
    exchange = Mock(allows=lambda account, _cid: account == "0xSeated")
    exchange._serving.run = AsyncMock(side_effect=lambda _peer, function, *arguments: function(*arguments))
    exchange._node.client_mode = False
    exchange._node.admission.entry_of.side_effect = [CONFIRMED, WAITING]
    await BlockExchange._require_access(exchange, Mock(), Mock())
    with pytest.raises(BlockRefusedError):
        await BlockExchange._require_access(exchange, Mock(), Mock())
