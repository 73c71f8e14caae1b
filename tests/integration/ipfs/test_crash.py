"""Multi-process access and crash consistency of the block store."""

import asyncio
import io
import os
import random
import signal
import subprocess
import sys
import textwrap
import time

import pytest

from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from tests.support.ipfs.files import export_file, import_file
from tests.support.ipfs.integrity import corrupt_blocks
from tests.support.seeds import SEED

IMPORTER = """
    import io, random, sys
    from pathlib import Path
    from hydra_node.ipfs.ipld import unixfs
    from hydra_node.ipfs.blockstore.store import BlockStore

    store = BlockStore(Path(sys.argv[1]))
    print("ready", flush=True)
    for seed in range(int(sys.argv[2]), int(sys.argv[2]) + int(sys.argv[3])):
        data = random.Random(seed).randbytes(unixfs.CHUNK_BYTES * 3 + 1)
        cid = unixfs.import_stream(io.BytesIO(data), store.put).cid
        store.pin(cid)
        print(cid, flush=True)
"""


def _start(store: BlockStore, seed: int, count: int) -> subprocess.Popen:
    command = [sys.executable, "-c", textwrap.dedent(IMPORTER), str(store.directory), str(seed), str(count)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def _is_complete(store: BlockStore, cid: Cid) -> bool:
    return len(b"".join(export_file(cid, store.get))) == unixfs.CHUNK_BYTES * 3 + 1


@pytest.mark.parametrize("imports_before", [0, 1, 2, 5])
def test_kill_during_import_leaves_no_partial_blocks(tmp_path, imports_before, monkeypatch):
    monkeypatch.setattr("hydra_node.ipfs.blockstore.store.ABANDONED_SECONDS", 0)
    store = BlockStore(tmp_path)
    with _start(store, 0, 100_000) as process:
        try:
            assert process.stdout is not None
            told = [process.stdout.readline().strip() for _ in range(imports_before + 1)][1:]
        finally:
            process.send_signal(signal.SIGKILL)
    store = BlockStore(tmp_path)
    assert corrupt_blocks(store) == []
    assert store.incomplete_pins() == []
    pins = store.pins()
    assert {Cid.parse(text) for text in told} <= pins
    store.gc()
    assert list((tmp_path / "tmp").iterdir()) == []
    assert all(_is_complete(store, cid) for cid in pins)


def _work(store: BlockStore, source: BlockStore, seed: int, told: int) -> None:
    """Import, collect garbage and fetch in a loop, reporting each pin once it is durable."""
    draw = random.Random(seed)

    async def fetch(*cids: Cid) -> None:
        store.put_all({cid: source.get(cid) for cid in cids})

    while True:
        data = draw.randbytes(draw.randrange(3 * unixfs.CHUNK_BYTES))
        kind = draw.choice(["import", "leave loose", "collect", "fetch"])
        if kind == "collect":
            store.gc()
            continue
        root = import_file(io.BytesIO(data), source.put if kind == "fetch" else store.put)
        if kind == "import":
            store.pin(root)
        if kind == "fetch":
            asyncio.run(FetchingReader(store, fetch).fetch_dag(root))
            store.pin(root)
        if kind != "leave loose":
            os.write(told, f"{root}\n".encode())


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="forks")
def test_kills_at_200_random_points_of_import_collection_and_fetch_lose_nothing(tmp_path):
    draw = random.Random(5 * SEED)
    promised: set[Cid] = set()
    for round_ in range(200):
        reader, writer = os.pipe()
        child = os.fork()
        if child == 0:  # the child is killed mid-operation to simulate a crash
            try:
                _work(BlockStore(tmp_path / "store"), BlockStore(tmp_path / "source"), round_, writer)
            finally:
                os._exit(1)
        os.close(writer)
        time.sleep(draw.uniform(0, 0.08))
        os.kill(child, signal.SIGKILL)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
        with os.fdopen(reader) as lines:
            promised |= {Cid.parse(line.strip()) for line in lines}
        store = BlockStore(tmp_path / "store")
        assert (corrupt_blocks(store), store.incomplete_pins()) == ([], [])
        pins = store.pins()
        assert promised <= pins
        for cid in draw.sample(sorted(pins), max(0, len(pins) - 5)):
            store.unpin(cid)
            promised.discard(cid)
    assert promised


@pytest.mark.slow
def test_processes_import_while_another_collects_garbage(tmp_path):
    store = BlockStore(tmp_path)
    loose = 0
    with _start(store, 0, 8) as first, _start(store, 4, 8) as second:
        while first.poll() is None or second.poll() is None:
            store.put(Cid.of(Multicodec.RAW, b"%d" % loose), b"%d" % loose)
            os.utime(store._path(Cid.of(Multicodec.RAW, b"%d" % loose).digest), (0, 0))
            assert store.gc(grace_seconds=600)
            loose += 1
        assert first.stdout is not None
        assert second.stdout is not None
        told = {line.strip() for line in (*first.stdout, *second.stdout)} - {"ready"}
    assert (first.returncode, second.returncode) == (0, 0)
    assert loose > 0
    assert len(told) == 12
    assert {str(cid) for cid in store.pins()} == told
    assert all(_is_complete(store, cid) for cid in store.pins())
    assert corrupt_blocks(store) == []
