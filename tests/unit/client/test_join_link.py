"""Join links are untrusted input."""

import base64
import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.contracts import plan
from hydra_node.chain.deployment import Deployment, Origin
from hydra_node.roles.participant.join_link import PREFIX, InvalidLinkError, JoinLink

PEER = "/ip4/203.0.113.7/tcp/4001/p2p/12D3KooWMoKXJoSKsJkdcU5FhkfXdvK1QdvswF2QW91B7foR8FJY"
ORIGIN = Origin(factory="0x" + "11" * 20, parameters=plan.Parameters("testnet", supply=2**90).values("0x" + "22" * 20))
ADDRESSES = plan.addresses_of(ORIGIN.factory, ORIGIN.parameters)
DEPLOYMENT = Deployment(chain_id=1337, block=3, addresses=ADDRESSES, origin=ORIGIN)
URL = f"hosted://{'ab' * 32}@192.168.1.5:8546"
LINK = JoinLink(URL, DEPLOYMENT, (PEER, PEER.replace("ip4/203.0.113.7", "dns/example.org")))


def test_round_trip_and_truncation() -> None:
    text = LINK.encode()
    assert JoinLink.parse(text) == LINK
    for length in range(len(text)):
        with pytest.raises(InvalidLinkError):
            JoinLink.parse(text[:length])


@given(st.integers(0, len(LINK.encode())), st.text(max_size=4))
def test_damage_raises_only_the_named_error(place: int, inserted: str) -> None:
    text = LINK.encode()
    with contextlib.suppress(InvalidLinkError):
        JoinLink.parse(text[:place] + inserted + text[place + len(inserted) :])


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *[(0, url) for url in ("file:///etc/passwd", "http://10.0.0.1:8545", "https://rpc.example", "hosted://a:1")],
        *[(0, URL + ending) for ending in (",http://b", "\n", "\x1b[2J", "\\@b:1", "@b:1", "/path")],
        (1, 8453),  # a host that claims a public chain
        *[(1, 0), (2, -1), (3, b"short"), (4, ""), (5, "other"), (7, [PEER] * 9), (7, [f"{PEER} {PEER}"])],
        *[(6, {"supply": "9" * 99}), (6, {"self": "1"}), (6, {"token": "\x1b[2J"}), (6, {"drand_key": "00"})],
    ],
)
def test_hostile_fields_are_rejected(field: int, value: object) -> None:
    fields = msgspec.msgpack.decode(base64.urlsafe_b64decode(LINK.encode().removeprefix(PREFIX) + "=="))
    fields[field] = value
    with pytest.raises(InvalidLinkError):
        JoinLink.parse(PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(fields)).decode())
