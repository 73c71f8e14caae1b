"""What a DHT node grants to strangers, and who enters its table."""

import os
from functools import partial
from types import SimpleNamespace

import pytest

from hydra_node.p2p.dht.lookup_state import Contact
from hydra_node.p2p.dht.messages import Answer, decode, encode, node_id_of, open_answer, sign
from hydra_node.p2p.dht.routing_table import MAX_IN_BUCKET, MAX_IN_TABLE, Table
from hydra_node.p2p.errors import InvalidDatagramError
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.rate_limit import (
    BURST,
    COOKIE_SECONDS,
    QUESTIONS_A_SECOND,
    Cookies,
    PendingConnections,
    RateLimit,
    network_of,
)

HERE = bytes(20)


def table() -> Table:
    async def call_ping(node: object) -> None:
        raise AssertionError("no bucket is full")

    return Table(HERE, SimpleNamespace(call_ping=call_ping), lambda: 0.0, 10.0)


def test_a_cookie_holds_for_its_address_and_for_a_while() -> None:
    cookies = Cookies()
    cookie = cookies.make("192.0.2.1", 4001, 1000.0)
    assert cookies.holds(cookie, "192.0.2.1", 4001, 1000.0 + COOKIE_SECONDS)
    assert not cookies.holds(cookie, "192.0.2.1", 4002, 1000.0)
    assert not cookies.holds(cookie, "192.0.2.2", 4001, 1000.0)
    assert not cookies.holds(cookie, "192.0.2.1", 4001, 1000.0 + 2 * COOKIE_SECONDS)
    assert not Cookies().holds(cookie, "192.0.2.1", 4001, 1000.0)
    assert not cookies.holds(b"", "192.0.2.1", 4001, 1000.0)


def test_one_network_uses_up_only_its_own_share() -> None:
    limit = RateLimit()
    assert sum(limit.admits(f"8.8.8.{n % 256}", 0.0) for n in range(2 * int(BURST))) == BURST
    assert limit.admits("8.8.9.1", 0.0)
    assert sum(limit.admits("8.8.8.8", 1.0) for _ in range(int(BURST))) == QUESTIONS_A_SECOND
    assert all(limit.admits("127.0.0.1", 0.0) for _ in range(2 * int(BURST)))


def test_a_crowd_from_one_network_pushes_out_its_own() -> None:
    crowd, gone = PendingConnections(3), []
    crowd.enter("guest", "9.9.9.9", lambda: gone.append("guest"))
    for n in range(5):
        crowd.enter(n, f"8.8.8.{n}", partial(gone.append, n))
    assert gone == [0, 1, 2]
    crowd.leave(3)
    crowd.enter("another", "9.9.9.9", lambda: gone.append("another"))
    assert gone == [0, 1, 2]


@pytest.mark.parametrize(
    ("host", "network"),
    [("8.8.8.8", "080808"), ("2001:4860:4860::1", "200148604860"), ("10.0.0.1", ""), ("::1", ""), ("no host", "")],
)
def test_networks(host: str, network: str) -> None:
    assert network_of(host) == network


def test_one_network_gets_few_places_in_the_table() -> None:
    ours = table()
    entered = [ours.heard(Contact(os.urandom(20), "8.8.8.8", port)) for port in range(1, 200)]
    assert sum(entered) <= MAX_IN_TABLE
    assert ours.heard(Contact(os.urandom(20), "9.9.9.9", 1)), "others are still welcome"
    one_bucket = table()
    assert sum(one_bucket.heard(Contact(os.urandom(20), "8.8.8.8", p)) for p in (1, 2, 3)) == MAX_IN_BUCKET


def test_an_address_holds_one_node_and_a_node_one_address() -> None:
    ours = table()
    first, second = os.urandom(20), os.urandom(20)
    ours.heard(Contact(first, "127.0.0.1", 1))
    ours.heard(Contact(second, "127.0.0.1", 1))
    assert ours.contacts() == [Contact(second, "127.0.0.1", 1)]
    assert not ours.heard(Contact(second, "127.0.0.1", 2)), "it has only moved"
    assert ours.contacts() == [Contact(second, "127.0.0.1", 2)]
    ours.forget(("127.0.0.1", 2))
    assert ours.contacts() == []
    assert not ours.awake([Contact(second, "127.0.0.1", 2)])


def test_nobody_answers_under_an_id_that_is_not_its_keys() -> None:
    victim, liar = Identity.generate(), Identity.generate()
    with pytest.raises(InvalidDatagramError):
        open_answer(sign(liar, Answer(bytes(8), node_id_of(victim.peer_id))), {bytes(8)})
    good = Answer(bytes(8), node_id_of(liar.peer_id))
    assert open_answer(sign(liar, good), {bytes(8)}) == good
    with pytest.raises(InvalidDatagramError, match="no question"):
        open_answer(sign(liar, good), {b"another!"})


@pytest.mark.parametrize(("count", "rule"), [(17, "length <= 16"), (1000, "at most 8192")])
def test_an_answer_that_names_too_many_nodes_is_ignored(count: int, rule: str) -> None:
    nodes = [Contact(os.urandom(20), "9.9.9.9", 4001)] * count
    with pytest.raises(InvalidDatagramError, match=rule):
        decode(encode(Answer(bytes(8), HERE, nodes=nodes)))
