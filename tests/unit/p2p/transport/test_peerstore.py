"""The peer store and its persistence."""

from pathlib import Path
from unittest.mock import patch

import pytest

from harness.identities import seeded_identity
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht.service import load_state
from hydra_node.p2p.transport.peerstore import (
    MAX_ADDRESSES,
    PeerStore,
    parse_addresses,
    read_state,
    save_state,
)

PEER = seeded_identity(bytes(32)).peer_id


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
    save_state(tmp_path / "peers.json", peerstore.multiaddrs())
    stored = read_state(tmp_path / "peers.json", list[str])
    assert isinstance(stored, list)
    again.add(parse_addresses(stored))
    assert again.get(PEER) == peerstore.get(PEER)
    assert [p.name for p in tmp_path.iterdir()] == ["peers.json"]


def test_interrupted_write_keeps_old_file_and_leaks_no_temp_files(tmp_path: Path) -> None:
    path = tmp_path / "dht.json"
    save_state(path, "old")
    with patch.object(Path, "replace", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        save_state(path, "new")
    assert read_state(path, str) == "old"
    save_state(path, "newer")
    assert [(each.name, read_state(each, str)) for each in tmp_path.iterdir()] == [("dht.json", "newer")]


def test_two_guests_can_save_one_file_at_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "peers.json"
    waiting = ["second"]

    def save_meanwhile(_descriptor: int) -> None:
        if waiting:
            save_state(path, waiting.pop())

    with patch("os.fsync", save_meanwhile):
        save_state(path, "first")
    assert (read_state(path, str), caplog.text) == ("first", "")


def test_corrupt_file_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "dht.json"
    path.write_text("{", encoding="utf-8")
    assert read_state(path, str) is None
    assert parse_addresses(["x", str(address(7))]) == [address(7)]
    save_state(path, [[["127.0.0.1", 5], ["evil.example", 5], ["127.0.0.1", 0]], 0])
    assert load_state(path)[0] == [("127.0.0.1", 5)]


def test_new_port_replaces_old_ports_of_the_same_host() -> None:
    peerstore = PeerStore()
    router = PeerAddress("192.0.2.1", 4001, PEER)
    peerstore.add([address(1), router, address(2)])
    peerstore.update([address(3)])
    assert peerstore.get(PEER) == (address(3), router)


def test_failed_save_only_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    save_state(Path("/proc/port.json"), 4001)
    assert f"cannot save {Path('/proc/port.json')}" in caplog.text
