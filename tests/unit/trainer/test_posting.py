"""Segments are stored and posted exactly once, despite failures and restarts."""

import asyncio
import os
import tracemalloc
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import VectorFormat
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.storage.ipld.unixfs import FileWriter, cid_of
from hydra_node.trainer.posting import JournalInfo, PostRefusedError, SegmentPoster, discard_evidence, discard_settled
from hydra_node.training.journal.journal import FILE_BYTES, Journal, JournalEntry, read_segment

INFO = JournalInfo(7, "12D3", 12, 4, VectorFormat(1, CODECS["fp32"]))


class FakeBackend:
    """A fake store and chain that records calls and raises the given failures."""

    def __init__(self, *failures: HydraError) -> None:
        self.failures = list(failures)
        self.stored: dict[str, bytes] = {}
        self.posts: list[tuple[int, int, bytes, str]] = []
        self.training = self

    def add(self, content: bytes | Iterable[memoryview], *, pin: bool = True) -> Any:
        content = content if isinstance(content, bytes) else b"".join(content)
        cid = cid_of(content)
        self.stored[str(cid)] = content
        return cid

    def put_node(self, node: Any) -> None:
        assert str(node["file"]) in self.stored

    def post_record(self, job_id: int, first: int, last: int, digest: bytes, cid: str, *, key: str) -> None:
        assert job_id == 7
        assert digest.hex() in key, "a repeat after a crash must ask for the same transaction"
        if self.failures:
            raise self.failures.pop(0)
        document = read_segment(self.stored[cid], digest)
        assert {*document.results, *document.contributions} <= set(self.stored), "posted before its files were stored"
        self.posts.append((first, last, digest, cid))


def fill(journal: Journal, steps: range) -> None:
    for step in steps:
        journal.append(JournalEntry(step, b"record%d" % step, b"", b"sent", b"result", bytes(32), bytes(32)))


def settle_first_post(host: Host, chain: MagicMock, *retained: bytes) -> int:
    client, document = MagicMock(), MagicMock(retained=lambda _: {str(cid_of(data)) for data in retained})
    client.history.find.return_value = [MagicMock(cid=call.args[4]) for call in chain.training.post_record.mock_calls]
    document.statement().posts = 1
    return discard_settled(host, client, INFO.job_id, document)


def poster(backend: Any, journal: Journal) -> SegmentPoster:
    return SegmentPoster(backend, backend, journal, INFO, lambda *_: None)


@pytest.fixture(autouse=True)
def no_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.trainer.posting._INITIAL_BACKOFF", 0.0)


async def until(condition: Any) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110  the journal is written by a thread, which sets no event
            await asyncio.sleep(0.01)


async def test_each_completed_round_is_posted_once(tmp_path: Path) -> None:
    backend = FakeBackend()
    with Journal(tmp_path / "journal") as journal:
        posting = poster(backend, journal)
        task = asyncio.create_task(posting.run(lambda: False))
        fill(journal, range(6))
        posting.wake()
        await until(lambda: backend.posts)
        fill(journal, range(6, 12))
        posting.wake()
        await asyncio.wait_for(task, 20)
        assert len(backend.posts) == 2, "the last round waits for the model"
        await posting.finish("bafymodel")
    assert [(first, last) for first, last, _, _ in backend.posts] == [(0, 3), (4, 7), (8, 11)]
    segments = [read_segment(backend.stored[cid], digest) for _, _, digest, cid in backend.posts]
    assert [entry.step for segment in segments for entry in segment.entries] == list(range(12))
    assert [segment.checkpoint for segment in segments] == ["", "", "bafymodel"]
    assert [backend.stored[segment.results[0]] for segment in segments] == [b"result" * 4] * 3
    assert [backend.stored[segment.contributions[0]] for segment in segments] == [b"sent" * 4] * 3


async def test_a_flush_posts_only_the_steps_that_are_due(tmp_path: Path) -> None:
    backend = FakeBackend()
    with Journal(tmp_path / "journal") as journal:
        posting = poster(backend, journal)
        fill(journal, range(7))
        task = asyncio.create_task(posting.run(lambda: False))
        assert not posting.flush(3) and posting.flush(5)
        await until(lambda: len(backend.posts) == 2)
        fill(journal, range(7, 12))
        posting.wake()
        await asyncio.wait_for(task, 20)
    assert [(first, last) for first, last, _, _ in backend.posts] == [(0, 3), (4, 5), (6, 7)]


async def test_idle_trainer_posts_no_contributions(tmp_path: Path) -> None:
    backend = FakeBackend()
    with Journal(tmp_path / "journal") as journal:
        journal.append(JournalEntry(0, b"record", b"", b"", b"result", bytes(32), bytes(32)))
        await poster(backend, journal).finish("")
    (_, _, digest, cid) = backend.posts[0]
    assert read_segment(backend.stored[cid], digest).contributions == ()
    assert set(backend.stored.values()) == {b"result", backend.stored[cid]}


class DiscardingBackend(FakeBackend):
    """Discards the content of streamed files."""

    def add(self, content: bytes | Iterable[memoryview], *, pin: bool = True) -> Any:
        if isinstance(content, bytes):
            return super().add(content)
        writer = FileWriter(lambda cid, block: None)
        for piece in content:
            writer.write(bytes(piece))
        cid = writer.finish().cid
        self.stored[str(cid)] = b""
        return cid


async def test_posting_memory_is_bounded(tmp_path: Path) -> None:
    backend, vector = DiscardingBackend(), bytes(1_000_000)
    with Journal(tmp_path / "journal") as journal:
        for step in range(40):
            journal.append(JournalEntry(step, b"record", b"", vector, vector, bytes(32), bytes(32)))
        posting = SegmentPoster(backend, backend, journal, INFO._replace(steps=40, segment_steps=40), lambda *_: None)
        tracemalloc.start()
        try:
            await posting.finish("")
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert len(backend.posts) == 1
    assert peak < 10 * len(vector)


async def test_failed_posts_are_retried(tmp_path: Path) -> None:
    backend = FakeBackend(HydraError("the chain sleeps"), HydraError("the chain sleeps"))
    with Journal(tmp_path / "journal") as journal:
        fill(journal, range(5))
        await poster(backend, journal).finish("")
    assert [(first, last) for first, last, _, _ in backend.posts] == [(0, 3), (4, 4)]


async def test_backlog_is_posted_after_restart(tmp_path: Path) -> None:
    backend = FakeBackend()
    with Journal(tmp_path / "journal") as journal:
        fill(journal, range(5))
    with Journal(tmp_path / "journal") as journal:
        task = asyncio.create_task(poster(backend, journal).run(lambda: False))
        await until(lambda: journal.unposted(4) == [])
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert len(backend.posts) == 1


async def test_partial_round_is_posted_when_left_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.trainer.posting.IDLE_SECONDS", 0.01)
    backend = FakeBackend()
    with Journal(tmp_path / "journal") as journal:
        fill(journal, range(6))
        task = asyncio.create_task(poster(backend, journal).run(lambda: True))
        await until(lambda: len(backend.posts) == 2)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert [(first, last) for first, last, _, _ in backend.posts] == [(0, 3), (4, 5)]


async def test_remaining_steps_are_posted_with_the_model(tmp_path: Path) -> None:
    backend = FakeBackend()
    with Journal(tmp_path / "journal") as journal:
        fill(journal, range(6))
        posting = poster(backend, journal)
        posting.end()
        await asyncio.wait_for(posting.run(lambda: False), 20)
        await posting.finish("bafymodel")
    assert [(first, last) for first, last, _, _ in backend.posts] == [(0, 3), (4, 5)]
    (_, _, digest, cid) = backend.posts[-1]
    assert read_segment(backend.stored[cid], digest).checkpoint == "bafymodel"


async def test_duplicate_record_counts_as_posted(tmp_path: Path) -> None:
    backend = FakeBackend(RevertedError("postRecord", "DuplicateRecord", {}, "it is there"))
    with Journal(tmp_path / "journal") as journal:
        fill(journal, range(4))
        await poster(backend, journal).finish("")
        assert journal.unposted(4, ended=True) == []
    assert backend.posts == []


async def test_banned_trainer_raises_post_refused(tmp_path: Path) -> None:
    backend = FakeBackend(RevertedError("postRecord", "NotTrainer", {}, "banned"))
    with Journal(tmp_path / "journal") as journal:
        fill(journal, range(4))
        with pytest.raises(PostRefusedError, match="steps 0 to 3"):
            await poster(backend, journal).finish("")
        assert journal.unposted(4) == [(0, 3)]


async def test_disk_space_is_freed_as_evidence_becomes_unnecessary(tmp_path: Path) -> None:
    chain = MagicMock()
    async with Host.start(tmp_path / "host") as host:
        with Journal(tmp_path / "journal") as journal:
            for step in range(4):
                result = os.urandom(FILE_BYTES)
                sent = os.urandom(FILE_BYTES) if step else result  # a sole contribution equals the result
                journal.append(JournalEntry(step, b"%d" % step, b"", sent, result, bytes(32), bytes(32)))
            await SegmentPoster(host.ipfs, chain, journal, INFO, lambda *_: None).finish("")
        assert (tmp_path / "journal").stat().st_size < 2000
        assert discard_evidence(host.store, INFO.job_id + 1) == 0
        assert settle_first_post(host, chain, sent, result) // FILE_BYTES == 5
        assert discard_evidence(host.store, INFO.job_id) // FILE_BYTES == 2
        assert host.store.usage().blocks == 1, "only the segment document remains"


async def test_steps_that_are_replaced_during_a_post_are_posted_again(tmp_path: Path) -> None:
    class Slow(FakeBackend):
        def post_record(self, *args: Any, **kwargs: Any) -> None:
            if not self.posts:
                journal.roll_back(2)
                journal.append(JournalEntry(2, b"again", b"", b"new", b"result", bytes(32), bytes(32)))
            super().post_record(*args, **kwargs)

    backend = Slow()
    with Journal(tmp_path / "journal") as journal:
        fill(journal, range(4))
        await poster(backend, journal).finish("")
        assert journal.unposted(4, ended=True) == []
    assert b"sentsentnew" in backend.stored.values()


async def test_a_settlement_from_before_a_rollback_does_not_delete_the_repeated_step(tmp_path: Path) -> None:
    chain = MagicMock()
    async with Host.start(tmp_path / "host") as host:
        with Journal(tmp_path / "journal") as journal:
            for version in (b"old", b"new"):
                journal.roll_back(0)
                journal.append(JournalEntry(0, version, b"", version, b"result", bytes(32), bytes(32)))
                await SegmentPoster(host.ipfs, chain, journal, INFO, lambda *_: None).finish("")
        settle_first_post(host, chain)
        assert host.store.has(cid_of(b"new")) and not host.store.has(cid_of(b"old"))
