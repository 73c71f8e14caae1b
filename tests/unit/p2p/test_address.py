"""Parsing of multiaddrs and listen addresses."""

import socket

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.identities import seeded_identity
from hydra_node.p2p.address import PeerAddress, parse_listen
from hydra_node.p2p.errors import InvalidAddressError
from hydra_node.p2p.host import default_listen_address

EVERYWHERE = "[::]:0" if socket.has_dualstack_ipv6() else "0.0.0.0:0"
PEER = seeded_identity(bytes(32)).peer_id


@pytest.mark.parametrize("text", [f"/ip4/127.0.0.1/tcp/4001/p2p/{PEER}", f"/ip6/::1/tcp/65535/p2p/{PEER}"])
def test_text_round_trip(text: str) -> None:
    assert str(PeerAddress.parse(text)) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "127.0.0.1:4001",
        f"/ip4/127.0.0.1/tcp/0/p2p/{PEER}",
        f"/ip4/127.0.0.1/tcp/65536/p2p/{PEER}",
        f"/ip4/127.0.0.1/tcp/-1/p2p/{PEER}",
        f"/ip4/127.0.0.1/tcp/٤٠/p2p/{PEER}",
        f"/ip4/::1/tcp/4001/p2p/{PEER}",
        f"/ip4/localhost/tcp/4001/p2p/{PEER}",
        f"/ip4/127.0.0.1/udp/4001/p2p/{PEER}",
        f"/ip4/127.0.0.1/tcp/4001/p2p/{PEER}/",
        "/ip4/127.0.0.1/tcp/4001/p2p/12D3KooWnobody",
        f"/dns/127.1/tcp/4001/p2p/{PEER}",
        f"/dns/a..b/tcp/4001/p2p/{PEER}",
        "/" * 10_000,
    ],
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(InvalidAddressError, match="expected"):
        PeerAddress.parse(text)


@given(st.text(max_size=300))
def test_arbitrary_text_parses_or_raises_invalid_address(text: str) -> None:
    try:
        address = PeerAddress.parse(text)
    except InvalidAddressError:
        return
    assert PeerAddress.parse(str(address)) == address


def test_listen() -> None:
    assert parse_listen("127.0.0.1:0") == ("127.0.0.1", 0)
    assert parse_listen("[::1]:4001") == ("::1", 4001)
    for text in ("4001", "localhost:4001", "127.0.0.1:", "127.0.0.1:99999", ":4001"):
        with pytest.raises(InvalidAddressError):
            parse_listen(text)


@pytest.mark.parametrize(
    ("others", "place"),
    [
        ([], "127.0.0.1:0"),
        (["127.0.0.1"], "127.0.0.1:0"),
        (["::1"], "[::1]:0"),
        (["::1", "127.0.0.1"], "127.0.0.1:0"),
        (["127.0.0.1", "192.0.2.7"], EVERYWHERE),
        (["localhost"], "127.0.0.1:0"),
        (["peer.example.org"], EVERYWHERE),
        (["192.0.2.7", "2001:db8::7"], EVERYWHERE),
    ],
)
def test_default_listen_address_is_reachable_by_bootstrap_peers(others: list[str], place: str) -> None:
    assert default_listen_address(others) == place
