"""Known addresses, and the files that keep them."""

from pathlib import Path
from unittest.mock import patch

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.peerstore import (
    MAX_ADDRESSES,
    PeerStore,
    keep_json,
    read_json,
    read_texts,
    read_udp_addresses,
    write_json,
)

PEER = Identity.from_seed(bytes(32)).peer_id


def address(port: int) -> PeerAddress:
    return PeerAddress("127.0.0.1", port, PEER)


def test_the_newest_address_comes_first_and_the_oldest_leave() -> None:
    book = PeerStore()
    book.add(address(port) for port in range(1, 20))
    book.add([address(15)])
    assert [a.port for a in book.get(PEER)][:3] == [15, 19, 18]
    assert len(book.get(PEER)) == MAX_ADDRESSES


def test_a_book_survives_in_a_file(tmp_path: Path) -> None:
    book, again = PeerStore(), PeerStore()
    book.add([address(1), address(2)])
    write_json(tmp_path / "peers.json", book.texts())
    stored = read_json(tmp_path / "peers.json")
    assert isinstance(stored, list)
    again.add(read_texts(stored))
    assert again.get(PEER) == book.get(PEER)
    assert [p.name for p in tmp_path.iterdir()] == ["peers.json"]


def test_a_process_killed_while_it_writes_leaves_the_old_file_and_no_litter(tmp_path: Path) -> None:
    path = tmp_path / "dht.json"
    write_json(path, "old")
    with patch.object(Path, "replace", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        write_json(path, "new")
    assert read_json(path) == "old"
    write_json(path, "newer")
    assert [(each.name, read_json(each)) for each in tmp_path.iterdir()] == [("dht.json", "newer")]


def test_a_damaged_file_is_as_good_as_none(tmp_path: Path) -> None:
    path = tmp_path / "dht.json"
    path.write_text("{", encoding="utf-8")
    assert read_json(path) is None
    assert read_texts([1, None, "x", str(address(7))]) == [address(7)]
    assert read_udp_addresses([["127.0.0.1", 5], ["evil.example", 5], ["127.0.0.1", 0], [1], "x", None]) == [
        ("127.0.0.1", 5)
    ]


def test_a_peer_that_says_its_new_port_has_left_the_old_ones_of_the_same_host() -> None:
    book = PeerStore()
    router = PeerAddress("192.0.2.1", 4001, PEER)
    book.add([address(1), router, address(2)])
    book.tell([address(3)])
    assert book.get(PEER) == (address(3), router)


def test_a_peer_without_an_address_is_forgotten() -> None:
    book = PeerStore()
    book.add([address(1), address(2)])
    book.forget([address(1), address(7)])
    assert book.get(PEER) == (address(2),)
    book.forget([address(2)])
    assert book.peers() == []


def test_what_cannot_be_kept_stops_nobody(caplog: pytest.LogCaptureFixture) -> None:
    assert not keep_json(Path("/proc/port.json"), 4001)
    assert "/proc/port.json cannot be kept" in caplog.text
