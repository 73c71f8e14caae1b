"""Join links are untrusted input."""

import base64
import contextlib
import re
from urllib.parse import urlsplit

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.chain.contracts import plan
from hydra_node.chain.deployment import Deployment, Origin
from hydra_node.networks.join_link import PREFIX, InvalidLinkError, InvitationLink, JoinLink, parse_link
from hydra_node.system.release import OtherReleaseError

PEER = "/ip4/203.0.113.7/tcp/4001/p2p/12D3KooWMoKXJoSKsJkdcU5FhkfXdvK1QdvswF2QW91B7foR8FJY"
ORIGIN = Origin(factory="0x" + "11" * 20, parameters=plan.Parameters("testnet", supply=2**90).values("0x" + "22" * 20))
ADDRESSES = plan.addresses_of(ORIGIN.factory, ORIGIN.parameters)
DEPLOYMENT = Deployment(chain_id=1337, block=3, addresses=ADDRESSES, origin=ORIGIN)
PAGE_LINK = "https://hydra-0123456789ab.local:8480/#class=" + 32 * "a"
HOST_ADDRESSES = ("hydra.example.org:8470", "192.168.1.5:8470", "[2a0e::1]:80", "wss:class.example.org:443")
INVITATION = InvitationLink(bytes(range(32)), b"s" * 16, HOST_ADDRESSES, PAGE_LINK)
LINK = JoinLink(DEPLOYMENT, (PEER, PEER.replace("ip4/203.0.113.7", "dns/example.org")))


@pytest.mark.parametrize("link", [LINK, INVITATION])
def test_round_trip_and_truncation(link: JoinLink | InvitationLink) -> None:
    text = link.encode()
    assert parse_link(text) == link
    for length in range(len(text)):
        with pytest.raises(InvalidLinkError):
            parse_link(text[:length])


@given(st.sampled_from([LINK.encode(), INVITATION.encode()]), st.integers(0, len(LINK.encode())), st.text(max_size=4))
def test_damage_raises_only_the_named_error(text: str, place: int, inserted: str) -> None:
    with contextlib.suppress(InvalidLinkError, OtherReleaseError):
        parse_link(text[:place] + inserted + text[place + len(inserted) :])


@pytest.mark.parametrize(
    "addresses",
    [
        "a:0",
        "wss:a:0",
        "wss:a/path:1",
        "wss:wss:a:1",
        "a:70000",
        "a:1,http://b:1",
        "a:1\x1b[2J",
        "x@b:1",
        "a..b:1",
        "[:::]:1",
        "+".join(["a:1"] * 5),
    ],
)
def test_an_invitation_names_only_plain_addresses(addresses: str) -> None:
    with pytest.raises(InvalidLinkError):
        parse_link(f"{PAGE_LINK}/computer={addresses}/{INVITATION.encode().rpartition('/')[2]}")


def test_a_browser_sends_no_part_of_an_invitation_and_a_shell_does_not_cut_it() -> None:
    link = urlsplit(INVITATION.encode())
    assert (link.path, link.query) == ("/", "")
    assert re.match("class=([0-9a-f]{32})", link.fragment)
    assert not set(link.geturl()) & set("&;|<>()$ ")


def test_the_link_for_phones_says_that_it_admits_no_computer() -> None:
    with pytest.raises(InvalidLinkError, match="admits only phones"):
        parse_link(PAGE_LINK)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *[(1, 0), (2, -1), (3, b"short"), (4, ""), (5, "other"), (7, [PEER] * 9), (7, [f"{PEER} {PEER}"])],
        *[(6, {"supply": "9" * 99}), (6, {"self": "1"}), (6, {"token": "\x1b[2J"}), (6, {"drand_key": "00"})],
    ],
)
def test_hostile_fields_are_rejected(field: int, value: object) -> None:
    fields = msgspec.msgpack.decode(base64.urlsafe_b64decode(LINK.encode().removeprefix(PREFIX) + "=="))
    fields[field] = value
    with pytest.raises(InvalidLinkError):
        JoinLink.parse(PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(fields)).decode())


def test_a_link_of_a_later_release_is_named_whatever_else_has_changed() -> None:
    with pytest.raises(OtherReleaseError, match=r"upgrade this computer to Hydra 9\.1"):
        parse_link(PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(["9.1.0", {"new": 1}])).decode())
