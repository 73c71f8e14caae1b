"""Block inventories, bitmaps and the ban list."""

import io
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import BlockNotFoundError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Codec
from hydra_node.p2p.errors import MalformedFrameError
from hydra_node.p2p.exchange import inventory
from hydra_node.p2p.exchange.banlist import BAN_SECONDS, MAX_BANS, BanList
from hydra_node.p2p.exchange.inventory import Inventory, from_bitmap, to_bitmap
from hydra_node.p2p.identity import Identity


@given(st.integers(1, 200).flatmap(lambda n: st.tuples(st.just(n), st.sets(st.integers(0, n - 1)))))
def test_bitmap_round_trip(case: tuple[int, set[int]]) -> None:
    count, numbers = case
    assert from_bitmap(to_bitmap(numbers, count), count) == sorted(numbers)


def test_bitmap_rejects_wrong_length_and_ignores_padding() -> None:
    for size in (0, 1, 3):
        with pytest.raises(MalformedFrameError, match="bitmap"):
            from_bitmap(bytes(size), 9)
    assert from_bitmap(b"\xff\xff", 9) == list(range(9))


def test_leaf_indices_match_across_peers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inventory, "SEGMENT", 3)
    data = os.urandom(unixfs.CHUNK_BYTES * 6) + b"tail"
    full, empty = BlockStore(tmp_path / "full"), BlockStore(tmp_path / "empty")
    root = unixfs.import_file(io.BytesIO(data), full.put)
    with pytest.raises(BlockNotFoundError):
        Inventory(empty).segment(root, 0)
    empty.put(root, full.get(root))
    segments = [Inventory(full).segment(root, number) for number in range(3)]
    assert segments == [Inventory(empty).segment(root, number) for number in range(3)]
    assert [len(segment) for segment in segments] == [3, 3, 1]
    assert segments[2].leaves == (Cid.of(Codec.RAW, b"tail"),)
    assert Inventory(full).held(segments[0]) == {0, 1, 2}
    assert Inventory(empty).held(segments[0]) == set()


def test_ban_survives_restart(tmp_path: Path) -> None:
    peers = [Identity.generate().peer_id for _ in range(3)]
    banlist = BanList(tmp_path / "banlist.json")
    for peer in peers[:2]:
        banlist.add(peer)
    again = BanList(tmp_path / "banlist.json")
    assert again.peers == set(peers[:2])
    assert peers[2] not in again


def test_ban_expires_after_a_month(tmp_path: Path) -> None:
    now = 1e9
    banlist, peer = BanList(tmp_path / "banlist.json", lambda: now), Identity.generate().peer_id
    banlist.add(peer)
    now += BAN_SECONDS - 1
    assert peer in banlist and peer in BanList(tmp_path / "banlist.json", lambda: now)
    now += 1
    assert peer not in banlist and not BanList(tmp_path / "banlist.json", lambda: now).peers
    banlist.add(peer)
    assert peer in banlist


def test_corrupt_banlist_is_ignored(tmp_path: Path) -> None:
    good = Identity.generate().peer_id
    for text in ("", "{", "7", "null", '["nobody", 3]', f'{{"nobody": 9e9, "{good}": "soon"}}'):
        (tmp_path / "banlist.json").write_text(text)
        assert BanList(tmp_path / "banlist.json").peers == frozenset()
    (tmp_path / "banlist.json").write_text(f'{{"nobody": 9e9, "{good}": 9e9}}')
    assert BanList(tmp_path / "banlist.json").peers == {good}


def test_oldest_bans_are_evicted_first() -> None:
    banlist = BanList()
    for number in range(MAX_BANS + 1):
        banlist.add(f"peer{number}")  # type: ignore[arg-type]
    assert "peer0" not in banlist
    assert "peer1" in banlist
    assert len(banlist.peers) == MAX_BANS
