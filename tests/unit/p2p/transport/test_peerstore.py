"""The peer store and its persistence."""

from pathlib import Path
from unittest.mock import patch

import pytest

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.transport.peerstore import (
    MAX_ADDRESSES,
    PeerStore,
    parse_addresses,
    read_json,
    read_udp_addresses,
    try_write_json,
    write_json,
)

PEER = Identity.from_seed(bytes(32)).peer_id


def address(port: int) -> PeerAddress:
    return PeerAddress("127.0.0.1", port, PEER)


def test_newest_address_is_first_and_oldest_is_evicted() -> None:
    peerstore = PeerStore()
    peerstore.add(address(port) for port in range(1, 20))
    peerstore.add([address(15)])
    assert [a.port for a in peerstore.get(PEER)][:3] == [15, 19, 18]
    assert len(peerstore.get(PEER)) == MAX_ADDRESSES


def test_file_round_trip(tmp_path: Path) -> None:
    peerstore, again = PeerStore(), PeerStore()
    peerstore.add([address(1), address(2)])
    write_json(tmp_path / "peers.json", peerstore.multiaddrs())
    stored = read_json(tmp_path / "peers.json")
    assert isinstance(stored, list)
    again.add(parse_addresses(stored))
    assert again.get(PEER) == peerstore.get(PEER)
    assert [p.name for p in tmp_path.iterdir()] == ["peers.json"]


def test_interrupted_write_keeps_old_file_and_leaks_no_temp_files(tmp_path: Path) -> None:
    path = tmp_path / "dht.json"
    write_json(path, "old")
    with patch.object(Path, "replace", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        write_json(path, "new")
    assert read_json(path) == "old"
    write_json(path, "newer")
    assert [(each.name, read_json(each)) for each in tmp_path.iterdir()] == [("dht.json", "newer")]


def test_corrupt_file_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "dht.json"
    path.write_text("{", encoding="utf-8")
    assert read_json(path) is None
    assert parse_addresses([1, None, "x", str(address(7))]) == [address(7)]
    assert read_udp_addresses([["127.0.0.1", 5], ["evil.example", 5], ["127.0.0.1", 0], [1], "x", None]) == [
        ("127.0.0.1", 5)
    ]


def test_new_port_replaces_old_ports_of_the_same_host() -> None:
    peerstore = PeerStore()
    router = PeerAddress("192.0.2.1", 4001, PEER)
    peerstore.add([address(1), router, address(2)])
    peerstore.update([address(3)])
    assert peerstore.get(PEER) == (address(3), router)


def test_peer_without_addresses_is_removed() -> None:
    peerstore = PeerStore()
    peerstore.add([address(1), address(2)])
    peerstore.remove([address(1), address(7)])
    assert peerstore.get(PEER) == (address(2),)
    peerstore.remove([address(2)])
    assert peerstore.peers() == []


def test_failed_save_only_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert not try_write_json(Path("/proc/port.json"), 4001)
    assert "cannot save /proc/port.json" in caplog.text
