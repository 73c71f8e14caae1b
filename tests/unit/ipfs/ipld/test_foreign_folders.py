"""Folders as `ipfs add -r` can make them, with symbolic links and inlined blocks, are downloaded."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import Link, encode_dag_pb
from hydra_node.ipfs.kubo import bridge
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.storage import kubo as ipfs_sources

FOLDER, SYMLINK = b"\x08\x01", encode_dag_pb([], b"\x08\x04\x12\x09train.csv")


class Daemon(IpfsClient):
    def __init__(self):
        super().__init__("/ip4/127.0.0.1/tcp/1")
        self.blocks = {}

    def block(self, cid, *, timeout=None):
        return self.blocks[cid]

    def link(self, name, codec, block):
        self.blocks[cid := Cid.of(codec, block)] = block
        return Link(cid, name, len(block))

    def folder(self, name, *links):
        return self.link(name, Multicodec.DAG_PB, encode_dag_pb(links, FOLDER))


def inlined(name, codec, block, length=None):
    length = length or (b"\x80\x01" if len(block) == 128 else bytes([len(block)]))
    return Link(bytes((1, codec, 0)) + length + block, name, len(block))


def files_in(folder):
    return {each.relative_to(folder).as_posix(): each.read_bytes() for each in folder.rglob("*") if not each.is_dir()}


def test_a_symbolic_link_is_left_out_and_named(monkeypatch):
    kubo, notes = Daemon(), []
    inner = kubo.folder("data", kubo.link("latest.csv", Multicodec.DAG_PB, SYMLINK))
    root = kubo.folder("", inner, kubo.link("train.csv", Multicodec.RAW, b"text\n")).cid
    monkeypatch.setattr(ipfs_sources, "connect", lambda _: kubo)
    monkeypatch.setattr(ipfs_sources, "show_progress", lambda *_: print)
    copy = ipfs_sources.local_copy(SimpleNamespace(note=notes.append), f"ipfs://{root}")
    assert files_in(Path(copy)) == {"train.csv": b"text\n"}
    assert "left out 1 symbolic link(s)" in notes[0] and "data/latest.csv" in notes[0]


def test_inlined_files_folders_and_ends_of_files_are_read(tmp_path):
    kubo = Daemon()
    pieces = [kubo.link("", Multicodec.RAW, b"start "), inlined("", Multicodec.RAW, b"end")]
    long = kubo.link("long", Multicodec.DAG_PB, encode_dag_pb(pieces, b"\x08\x02\x18\x09\x20\x06\x20\x03"))
    small = inlined("small", Multicodec.DAG_PB, encode_dag_pb([inlined("a", Multicodec.RAW, b"1")], FOLDER))
    leaves = [inlined("empty", Multicodec.RAW, b""), inlined("full", Multicodec.RAW, b"x" * 128)]
    root = kubo.folder("", *leaves, inlined("link", Multicodec.DAG_PB, SYMLINK), long, small).cid
    assert bridge.download(kubo, root, tmp_path / "all", print) == [Path("link")]
    assert files_in(tmp_path / "all") == {"empty": b"", "full": b"x" * 128, "long": b"start end", "small/a": b"1"}
    bridge.download(kubo, root, tmp_path / "one", print, ["small", "a"])
    assert (tmp_path / "one").read_bytes() == b"1"


def test_an_inlined_block_of_another_length_is_refused(tmp_path):
    kubo = Daemon()
    root = kubo.folder("", inlined("a", Multicodec.RAW, b"12", length=b"\x03")).cid
    with pytest.raises(MalformedNodeError, match="invalid link"):
        bridge.download(kubo, root, tmp_path / "copy", print)
