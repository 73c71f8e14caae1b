"""Processes that share one data directory."""

import asyncio
import contextlib
import os
import stat
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from filelock import FileLock

from hydra_node import Client, Config
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.errors import DirectoryBusyError
from hydra_node.p2p.host import API_FILE, Host
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.runner import disk, kept_weights
from hydra_node.session.node import ElectionCandidate, WalletNode
from hydra_node.session.registry import Rank, processes, register, request_stop
from tests.support.systems import WINDOWS


@pytest.fixture(autouse=True)
def fast_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.session.node.POLL_SECONDS", 0.02)


@contextlib.asynccontextmanager
async def process(folder: Path, rank: Rank) -> AsyncIterator[ElectionCandidate]:
    with register(folder, rank) as me:
        candidate = ElectionCandidate(folder, me, partial(Host.start, folder))
        async with candidate.run_election():
            yield candidate


async def eventually(condition: Callable[[], object]) -> None:
    for _ in range(1000):
        if condition():
            return
        await asyncio.sleep(0.02)
    raise AssertionError("the condition never held")


async def test_trainer_takes_the_node_over_and_gives_it_back(tmp_path: Path) -> None:
    async with process(tmp_path, Rank.COMMAND) as first, process(tmp_path, Rank.COMMAND) as second:
        assert first.host is not None and second.host is None
        peer = first.host.peer_id
        async with process(tmp_path, Rank.EXCLUSIVE) as trainer:
            assert trainer.host is not None and trainer.host.peer_id == peer
            with pytest.raises(DirectoryBusyError, match="volunteer status"):
                async with process(tmp_path, Rank.EXCLUSIVE):
                    pass
        await eventually(lambda: first.host or second.host)
    assert list((tmp_path / "control").iterdir()) == []


async def test_stop_request_cancels_the_command(tmp_path: Path) -> None:
    async def command() -> None:
        async with process(tmp_path, Rank.SERVICE):
            request_stop(tmp_path)
            await asyncio.Event().wait()

    await asyncio.wait([running := asyncio.create_task(command())], timeout=20)
    assert running.cancelled() and not processes(tmp_path)


def test_entry_of_a_killed_process_is_removed(tmp_path: Path) -> None:
    with register(tmp_path, Rank.EXCLUSIVE):
        (file,) = tmp_path.glob("control/*.json")
        record = file.read_bytes()
    file.write_bytes(record)
    assert not processes(tmp_path) and not file.exists()


def test_a_process_tests_only_the_locks_of_others(tmp_path, monkeypatch) -> None:
    """Under Wine, testing its own would use up a volunteer's 20,000 open files in half an hour."""
    with register(tmp_path, Rank.SERVICE), register(tmp_path, Rank.EXCLUSIVE):
        own = processes(tmp_path)
        other = tmp_path / "control" / "other.json"
        other.write_bytes(other.with_stem(min(own)).read_bytes())
        monkeypatch.setattr("hydra_node.session.registry.FileLock", tested := MagicMock(wraps=FileLock))
        with FileLock(other.with_suffix(".lock")):
            assert processes(tmp_path).keys() == {*own, "other"}
        assert [call.args for call in tested.call_args_list] == [(other.with_suffix(".lock"),)]
        assert len(own) == 2 and processes(tmp_path) == own


@pytest.mark.skipif(os.name == "nt", reason="POSIX permissions")
async def test_other_users_cannot_control_the_node(tmp_path: Path) -> None:
    async with process(tmp_path, Rank.SERVICE) as node:
        assert node.host is not None
        for path in (tmp_path / "control", tmp_path / API_FILE):
            assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0 or WINDOWS
        url = (tmp_path / API_FILE).read_text(encoding="ascii")
        for api in (IpfsClient(url).api, url.replace("@", "0@")):
            with IpfsClient(api) as stranger, pytest.raises(StorageError, match="403"):
                await asyncio.to_thread(stranger.add, b"unwanted")
        assert not node.host.store.pins()


async def test_node_serves_what_a_guest_adds(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "a") as node, Host.start(tmp_path / "b", bootstrap=[str(node.address)]) as other:
        async with Host.start(tmp_path / "a", guest=True) as guest:
            cid = await asyncio.to_thread(guest.ipfs.add, b"content")
        assert await asyncio.to_thread(other.ipfs.cat, cid) == b"content"


async def test_an_unconnected_peer_dials_nobody_whom_the_node_or_a_guest_has_met(tmp_path, monkeypatch) -> None:
    own = WalletNode(Client(Config.load(home=tmp_path / "home")).session)
    async with Host.start(tmp_path / "member") as member:
        cid = await asyncio.to_thread(member.ipfs.add, b"content")
        for is_guest in (False, True):
            async with Host.start(own.folder, guest=is_guest, bootstrap=[str(member.address)]) as host:
                await host.fetch(cid, timeout=30)
        monkeypatch.setattr(PeerNode, "start", started := MagicMock(wraps=PeerNode.start))
        async with own.unconnected() as host:
            assert await asyncio.to_thread(host.ipfs.cat, cid) == b"content"
    *_, bootstrap_peers, saved_state = started.call_args.args
    assert (bootstrap_peers, saved_state) == ([], None)


async def test_ended_job_frees_its_quota_and_spares_other_pins(tmp_path: Path) -> None:
    async with Host.start(tmp_path) as host:
        own, inputs = [await asyncio.to_thread(host.ipfs.add, bytes([n]) * 9000, pin=not n) for n in (0, 1)]
        for cid in (own, inputs):
            await asyncio.to_thread(host.ipfs.put_node, tags.node("training/7/dataset", cid))
        (folder := tmp_path / "training" / "job-7" / "journal").mkdir(parents=True)
        (folder / "vectors").write_bytes(bytes(30_000))
        host.store.read_quota = lambda: 50_000
        with pytest.raises(HydraError, match="disk_limit"):
            disk.require_room(host.store, 30_000)
        disk.discard_job(host.store, tmp_path / "training", 7)
        disk.require_room(host.store, 40_000)
        assert host.store.has(own) and not host.store.has(inputs)


async def test_the_last_jobs_frozen_weights_stay_until_their_room_is_needed(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(kept_weights, "MIN_BYTES", 5000)
    async with Host.start(tmp_path / "node") as host:

        def finish(job: int, weights: bytes):
            (folder := tmp_path / str(job)).mkdir()
            (folder / "frozen-00000.bin").write_bytes(weights)
            (folder / "tokenizer.json").write_text(f"the words of job {job}")
            program = host.ipfs.add(folder, pin=False)
            host.ipfs.put_node(tags.node(f"training/{job}/program", program))
            frozen, other = (each.cid for each in host.ipfs.ls(program, 2))
            for _ in range(2):  # as after a crash
                disk.discard_job(host.store, tmp_path / "node" / "training", job)
            assert not host.store.has(other)
            return frozen

        sizes = {1: 9000, 2: 9001, 3: 9001, 4: 100}
        first, second, _, small = [await asyncio.to_thread(finish, job, bytes(size)) for job, size in sizes.items()]
        assert [host.store.has(each) for each in (first, second, small)] == [False, True, False]

        host.store.read_quota = lambda: host.store.used_bytes() // 2 + 50_000
        disk.require_room(host.store, 20_000)
        assert host.store.has(second)
        host.store.read_quota = lambda: 50_000
        with pytest.raises(HydraError, match="disk_limit"):
            disk.require_room(host.store, 10**6)
        assert host.store.has(second)
        disk.require_room(host.store, 45_000)
        assert not host.store.has(second)

        host.store.read_quota = lambda: None
        damaged = await asyncio.to_thread(finish, 5, bytes(9002))
        host.store._path(damaged.digest).unlink()
        disk.unpin_inputs(host.store, lambda _: False)
        assert not host.store.pins()


async def test_a_cache_gets_what_a_job_leaves_of_the_quota(tmp_path: Path) -> None:
    async with Host.start(tmp_path) as host:
        program, dataset = [await asyncio.to_thread(host.ipfs.add, bytes([n]) * 8192) for n in (0, 1)]
        inputs, folder = disk.StoredInputs(program, dataset, 2 * 8192), disk.cache_folder(tmp_path / "training", 7)
        host.store.read_quota = lambda: 100_000
        room = disk.room_for_cache(host.store, folder, 60_000, inputs)
        assert 30_000 < room <= 40_000
        folder.mkdir(parents=True)
        (folder / "entry").write_bytes(bytes(30_000))
        assert disk.room_for_cache(host.store, folder, 60_000, inputs) == room
        assert disk.room_for_cache(host.store, folder, 200_000, inputs) == 0


async def test_inputs_of_a_job_that_was_never_joined_make_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "GRACE_SECONDS", 0)
    async with Host.start(tmp_path) as host:
        inputs = {job: await asyncio.to_thread(host.ipfs.add, bytes([job]) * 9000, pin=False) for job in (1, 2)}
        for job, cid in inputs.items():
            await asyncio.to_thread(host.ipfs.put_node, tags.node(f"training/{job}/dataset", cid))
        host.store.read_quota = lambda: 20_000
        disk.unpin_inputs(host.store, lambda job: job == 2)
        assert host.store.has(inputs[2]), "a retry would download it again"
        disk.require_room(host.store, 9000)
        assert [host.store.has(cid) for cid in inputs.values()] == [True, False]


async def test_making_room_spares_a_download_that_is_not_pinned_yet(tmp_path: Path) -> None:
    async with Host.start(tmp_path) as host:
        downloading = await asyncio.to_thread(host.ipfs.add, bytes(9000), pin=False)
        host.store.read_quota = lambda: 15_000
        with pytest.raises(HydraError, match=r"GB free|MB of the disk"):
            disk.require_room(host.store, 9000)
        assert host.store.has(downloading)
