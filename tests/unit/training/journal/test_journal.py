"""Journal crash recovery, compaction and segments."""

import hashlib
import re
import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest

from hydra_node.collective.options import Options
from hydra_node.collective.protocol import certificate as certificates
from hydra_node.collective.protocol import record as records
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.training.config.spec import MAX_SEGMENT_STEPS
from hydra_node.training.journal.journal import (
    MAX_ENTRY_BYTES,
    MAX_SEGMENT,
    InvalidJournalError,
    Journal,
    JournalEntry,
    JournalView,
    Posted,
    Segment,
    SegmentDocument,
    SegmentEntry,
    read_segment,
    to_segment_entry,
)
from hydra_node.training.journal.wal import WriteAheadLog


def entry(step: int) -> JournalEntry:
    return JournalEntry(step, b"record%d" % step, b"certificate", b"sent" * step, b"result" * 10, bytes(32), bytes(32))


def segment_of(journal: Journal, first: int, last: int, checkpoint: str = "") -> Segment:
    return journal.segment(
        first, last, job="7", peer="12D3", results=("bafyresults",), contributions=("bafysent",), checkpoint=checkpoint
    )


def filled(path: Path, count: int) -> None:
    with Journal(path) as journal:
        for step in range(count):
            journal.append(entry(step))


def test_entries_persist_across_reopen(tmp_path: Path) -> None:
    filled(tmp_path / "journal", 5)
    with Journal(tmp_path / "journal") as journal:
        assert journal.last == 4
        assert list(journal.entries(1, 3)) == [entry(1), entry(2), entry(3)]


def test_a_kill_at_any_byte_loses_only_the_unfinished_step(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    filled(tmp_path / "journal", 3)
    whole = (tmp_path / "journal").read_bytes()
    second = whole.index(b"record2") - 100
    for end in range(max(second, 0), len(whole)):
        torn = tmp_path / "torn"
        torn.write_bytes(whole[:end])
        with Journal(torn) as journal:
            last = journal.last
            assert last in (0, 1)
            assert list(journal.entries(0, 9)) == [entry(step) for step in range(last + 1)]
            journal.append(entry(last + 1))
        with Journal(torn) as journal:
            assert journal.last == last + 1
    assert caplog.text == ""


def test_a_kill_in_the_first_frame_leaves_an_empty_journal(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    filled(tmp_path / "journal", 1)
    whole = (tmp_path / "journal").read_bytes()
    for end in range(len(whole)):
        (tmp_path / "journal").write_bytes(whole[:end])
        with Journal(tmp_path / "journal") as journal:
            assert journal.last == -1
            journal.append(entry(1))
        with Journal(tmp_path / "journal") as journal:
            assert list(journal.entries(0, 9)) == [entry(1)]
    assert caplog.text == ""


def test_full_disk_loses_only_the_failed_append(tmp_path: Path) -> None:
    resource = pytest.importorskip("resource")
    filled(tmp_path / "journal", 3)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    with Journal(tmp_path / "journal") as journal:
        resource.setrlimit(resource.RLIMIT_FSIZE, ((tmp_path / "journal").stat().st_size + 20, before[1]))
        try:
            with pytest.raises(OSError, match="too large"):
                journal.append(entry(3))
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, before)
        for step in (3, 4):
            journal.append(entry(step))
    with Journal(tmp_path / "journal") as journal:
        assert list(journal.entries(0, 9)) == [entry(step) for step in range(5)]


def test_corrupt_tail_is_dropped(tmp_path: Path) -> None:
    filled(tmp_path / "journal", 3)
    data = bytearray((tmp_path / "journal").read_bytes())
    data[-1] ^= 1
    (tmp_path / "journal").write_bytes(data)
    with Journal(tmp_path / "journal") as journal:
        assert journal.last == 1


def test_corrupt_frame_does_not_affect_other_frames(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    filled(tmp_path / "journal", 9)
    whole = (tmp_path / "journal").read_bytes()
    frames = [whole.index(b"record%d" % step) for step in range(9)]
    for offset in range(frames[4], frames[5]):
        data = bytearray(whole)
        data[offset] ^= 1
        (tmp_path / "journal").write_bytes(data)
        caplog.clear()
        with Journal(tmp_path / "journal") as journal:
            left = [entry.step for entry in journal.entries(0, 8)]
            assert left in ([0, 1, 2, 3, 5, 6, 7, 8], [0, 1, 2, 3, 4, 6, 7, 8])
            (lost,) = set(range(9)) - set(left)
            assert f"after step {lost - 1}" in caplog.text
            journal.append(entry(lost))
            journal.append(entry(9))
        with Journal(tmp_path / "journal") as journal:
            assert [entry.step for entry in journal.entries(0, 9)] == [*left, 9]


@pytest.mark.parametrize("zeros", [range(400, 1000), range(1500, 10_000)], ids=["in the middle", "at the end"])
def test_frames_outside_a_zeroed_region_are_recovered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, zeros: range
) -> None:
    filled(tmp_path / "journal", 9)
    data = bytearray((tmp_path / "journal").read_bytes())
    starts = [found.start() for found in re.finditer(re.escape(data[:16]), data)]
    zeros = range(zeros.start, min(zeros.stop, len(data)))
    data[zeros.start : zeros.stop] = bytes(len(zeros))
    (tmp_path / "journal").write_bytes(data)
    frames = enumerate(pairwise([*starts, len(data)]))
    whole = [step for step, (start, end) in frames if end <= zeros.start or start >= zeros.stop]
    with Journal(tmp_path / "journal") as journal:
        assert [entry.step for entry in journal.entries(0, 8)] == whole
    assert 1 < len(whole) < 8
    assert "will not be paid" in caplog.text


def test_payload_cannot_forge_a_frame(tmp_path: Path) -> None:
    filled(tmp_path / "other", 9)
    hidden = (tmp_path / "other").read_bytes()
    with Journal(tmp_path / "journal") as journal:
        for step in range(3):
            journal.append(JournalEntry(step, b"record%d" % step, b"", b"", hidden, bytes(32), bytes(32)))
    whole = (tmp_path / "journal").read_bytes()
    (tmp_path / "journal").write_bytes(whole[:-100])
    with Journal(tmp_path / "journal") as journal:
        assert [entry.step for entry in journal.entries(0, 9)] == [0, 1]


@pytest.mark.parametrize("lost", [1, 4096], ids=["a byte", "all"])
def test_unreadable_journal_is_quarantined(tmp_path: Path, caplog: pytest.LogCaptureFixture, lost: int) -> None:
    filled(tmp_path / "journal", 3)
    data = (tmp_path / "journal").read_bytes()
    damaged = bytes([data[0] ^ 1]) * len(data[:lost]) + data[lost:]
    (tmp_path / "journal").write_bytes(damaged)
    with Journal(tmp_path / "journal") as journal:
        assert journal.last == -1
        journal.append(entry(3))
    (quarantined,) = tmp_path.glob("*.damaged")
    assert quarantined.read_bytes() == damaged
    assert str(quarantined) in caplog.text
    with Journal(tmp_path / "journal") as journal:
        assert journal.last == 3


def test_append_is_idempotent_and_rejects_a_conflicting_record(tmp_path: Path) -> None:
    filled(tmp_path / "journal", 3)
    size = (tmp_path / "journal").stat().st_size
    with Journal(tmp_path / "journal") as journal:
        journal.append(entry(1))
        assert (tmp_path / "journal").stat().st_size == size
        with pytest.raises(InvalidJournalError, match="different record"):
            journal.append(JournalEntry(1, b"other", b"", b"", b"", b"", b""))


def test_complete_rounds_are_pending_until_posted(tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as journal:
        for step in [0, 1, 2, 3, 6, 7, 8]:
            journal.append(entry(step))
        assert journal.unposted(4) == [(0, 3), (6, 7)]
        assert journal.unposted(4, ended=True) == [(0, 3), (6, 7), (8, 8)]
        journal.mark_posted(Posted(0, 3, bytes(32), "bafy"))
    with Journal(tmp_path / "journal") as journal:
        assert journal.unposted(4) == [(6, 7)]


def vectors(step: int) -> JournalEntry:
    return JournalEntry(step, b"record%d" % step, b"", b"s" * 5000, b"r" * 5000, bytes(32), bytes(32))


def test_compaction_drops_posted_vectors(tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as journal:
        journal.append_view(JournalView(1, b"first", b"all"))
        for step in range(102):
            journal.append(vectors(step))
            for first, last in journal.unposted(4):
                journal.mark_posted(Posted(first, last, bytes(32), "cid"))
            assert (tmp_path / "journal").stat().st_size < 10 * 10_000
    with Journal(tmp_path / "journal") as journal:
        assert [entry.record for entry in journal.entries(0, 101)] == [b"record%d" % step for step in range(102)]
        assert journal.unposted(4, ended=True) == [(100, 101)]
        assert list(journal.entries(100, 101)) == [vectors(100), vectors(101)]
        assert journal.last_view == 1


def test_crash_during_compaction_loses_nothing(tmp_path: Path) -> None:
    left: list[Path] = []

    def killed_before(owner: type, name: str, patch: pytest.MonkeyPatch) -> None:
        work = getattr(owner, name)

        def look(*arguments: Any) -> Any:
            left.append(tmp_path / f"killed-{len(left)}")
            shutil.copytree(tmp_path / "alive", left[-1])
            return work(*arguments)

        patch.setattr(owner, name, look)

    with Journal(tmp_path / "alive" / "journal") as journal:
        for step in range(6):
            journal.append(vectors(step))
        with pytest.MonkeyPatch.context() as patch:
            for owner, name in (
                (WriteAheadLog, "append"),
                (WriteAheadLog, "sync"),
                (WriteAheadLog, "close"),
                (Path, "replace"),
            ):
                killed_before(owner, name, patch)
            journal.mark_posted(Posted(0, 3, bytes(32), "cid"))
    assert len(left) > 10
    for folder in left:
        with Journal(folder / "journal") as journal:
            due = journal.unposted(4, ended=True)
            assert due in ([(0, 3), (4, 5)], [(4, 5)])
            assert list(journal.entries(due[0][0], 5)) == [vectors(step) for step in range(due[0][0], 6)]
            journal.mark_posted(Posted(0, 3, bytes(32), "cid"))
            assert list(journal.entries(4, 5)) == [vectors(4), vectors(5)]
        assert [path.name for path in folder.iterdir()] == ["journal"]


def test_append_and_rollback_during_compaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    other = msgspec.structs.replace(vectors(5), record=b"other")
    with Journal(tmp_path / "journal") as journal:
        for step in range(7):
            journal.append(vectors(step))

        def concurrent_write(frames: WriteAheadLog) -> None:
            if frames._path.suffix == ".new" and journal.last == 6:
                journal.roll_back(5)
                journal.append(other)

        monkeypatch.setattr(WriteAheadLog, "sync", concurrent_write)
        journal.mark_posted(Posted(0, 3, bytes(32), "cid"))
        journal.append(vectors(6))
    with Journal(tmp_path / "journal") as journal:
        assert list(journal.entries(4, 9)) == [vectors(4), other, vectors(6)]
        assert journal.unposted(4, ended=True) == [(4, 6)]


def test_reset_during_compaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Journal(tmp_path / "journal") as journal:
        for number in (1, 2):
            journal.append_view(JournalView(number, b"old %d" % number, b"all"))
        for step in range(7):
            journal.append(vectors(step))

        def concurrent_write(frames: WriteAheadLog) -> None:
            if frames._path.suffix == ".new" and journal.last == 6:
                journal.reset_if_restarted(b"new 1")
                journal.append_view(JournalView(1, b"new 1", b"all"))
                journal.append(vectors(0))

        monkeypatch.setattr(WriteAheadLog, "sync", concurrent_write)
        journal.mark_posted(Posted(0, 5, bytes(32), "cid"))
    with Journal(tmp_path / "journal") as journal:
        assert read_segment(*segment_of(journal, 0, 0)[2:]).views == (JournalView(1, b"new 1", b"all"),)
        assert list(journal.entries(0, 9)) == [vectors(0)]


def test_segment_round_trip(tmp_path: Path) -> None:
    filled(tmp_path / "journal", 6)
    with Journal(tmp_path / "journal") as journal:
        segment = segment_of(journal, 2, 4, "bafy")
        assert segment_of(journal, 2, 4, "bafy") == segment
    document = read_segment(segment.document, segment.digest)
    assert document.entries == (to_segment_entry(entry(2)), to_segment_entry(entry(3)), to_segment_entry(entry(4)))
    assert (document.job, document.peer, document.checkpoint) == ("7", "12D3", "bafy")
    assert (document.results, document.contributions) == (("bafyresults",), ("bafysent",))


def test_vectors_are_in_the_files_and_not_in_the_document(tmp_path: Path) -> None:
    filled(tmp_path / "journal", 3)
    with Journal(tmp_path / "journal") as journal:
        assert list(journal.files(0, 2, "result")) == [[b"result" * 10] * 3]
        assert list(journal.files(0, 2, "contribution")) == [[b"sent", b"sent" * 2]]
        segment = segment_of(journal, 0, 2)
    assert b"result" * 10 not in segment.document
    sent = [entry.sent for entry in read_segment(segment.document, segment.digest).entries]
    assert sent == [False, True, True], "it sent nothing in step 0"


def test_results_are_identical_across_trainers(tmp_path: Path) -> None:
    filled(tmp_path / "one", 3)
    with Journal(tmp_path / "other") as journal:
        for step in range(3):
            journal.append(JournalEntry(step, b"record%d" % step, b"", b"else", b"result" * 10, bytes(32), bytes(32)))
        other = list(journal.files(0, 2, "result"))
    with Journal(tmp_path / "one") as journal:
        assert list(journal.files(0, 2, "result")) == other


def test_rejects_segment_with_wrong_digest_or_encoding(tmp_path: Path) -> None:
    filled(tmp_path / "journal", 2)
    with Journal(tmp_path / "journal") as journal:
        segment = segment_of(journal, 0, 1)
    with pytest.raises(InvalidJournalError, match="does not hash"):
        read_segment(segment.document[:-1] + b"\0", segment.digest)
    noise = b"not a segment"
    with pytest.raises(InvalidJournalError, match="cannot decode"):
        read_segment(noise, hashlib.sha256(noise).digest())


def test_a_segment_of_the_maximum_swarm_is_readable() -> None:
    members = tuple(f"12D3KooW{number:044}" for number in range(Options().max_members))
    each = len(members)
    step = StepRecord(
        swarm=bytes(32), height=2**40, view=2**40, attempt=2**20, step=2**30, members=members,
        incarnations=(2**63,) * each, ranges=dict.fromkeys(members, ((2**40, 2**40 + 9),) * 2),
        size=2**30, contributors=members, samples=(2**20,) * each, clip_factors=(0.5,) * each,
        contribution_digests=(bytes(32),) * each, contribution_signatures=(bytes(64),) * each, rejected={},
        owners=members, state_digest=bytes(32), previous_digest=bytes(32), result_digest=bytes(32),
    )  # fmt: skip
    votes = Certificate(bytes(32), 2**40, 2**40, 2**20, dict.fromkeys(members, bytes(64)))
    entry = SegmentEntry(0, records.encode(step), certificates.encode(votes), True, bytes(32), bytes(32))
    size = len(msgspec.msgpack.encode(entry))
    assert size < MAX_ENTRY_BYTES
    # The journal starts a new segment at half of the limit.
    count = min(MAX_SEGMENT_STEPS, MAX_SEGMENT // 2 // size + 1)
    entries = tuple(msgspec.structs.replace(entry, step=number) for number in range(count))
    document = msgspec.msgpack.encode(SegmentDocument(1, "7", "12D3", 0, 999, (), entries, ("results",), ("sent",)))
    assert read_segment(document, hashlib.sha256(document).digest()).entries == entries


def test_rejects_oversized_segment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hydra_node.training.journal.journal.MAX_SEGMENT", 99)
    with pytest.raises(InvalidJournalError, match="100 bytes"):
        read_segment(bytes(100), hashlib.sha256(bytes(100)).digest())


@pytest.mark.parametrize(
    "document",
    [
        SegmentDocument(1, "7", "12D3", 5, 6, (), (to_segment_entry(entry(1)),), ("bafyresults",), ("bafysent",)),
        SegmentDocument(1, "7", "12D3", 0, 6, (), (to_segment_entry(entry(1)),), ("bafyresults",), ()),
        SegmentDocument(1, "7", "12D3", 0, 6, (), (to_segment_entry(entry(0)),), ("bafyresults",), ("bafysent",)),
        SegmentDocument(2, "7", "12D3", 0, 6, (), (to_segment_entry(entry(1)),), ("bafyresults",), ("bafysent",)),
    ],
    ids=["a step outside its range", "no file for what was sent", "a file though nothing was sent", "another version"],
)
def test_rejects_malformed_segment(document: SegmentDocument) -> None:
    encoded = msgspec.msgpack.encode(document)
    with pytest.raises(InvalidJournalError, match="malformed"):
        read_segment(encoded, hashlib.sha256(encoded).digest())


def test_rolled_back_steps_are_replaced_and_reposted(tmp_path: Path) -> None:
    filled(tmp_path / "journal", 6)
    with Journal(tmp_path / "journal") as journal:
        journal.mark_posted(Posted(0, 3, bytes(32), "cid"))
        journal.roll_back(2)
        assert (journal.last, journal.unposted(2)) == (1, [])
    other = msgspec.structs.replace(entry(2), record=b"other")
    with Journal(tmp_path / "journal") as journal:
        journal.append(other)
        journal.append(entry(3))
        assert journal.unposted(2) == [(2, 3)]
    with Journal(tmp_path / "journal") as journal:
        assert list(journal.entries(0, 9)) == [entry(0), entry(1), other, entry(3)]


def test_segments_include_all_view_changes(tmp_path: Path) -> None:
    views = [JournalView(1, b"first", b"all"), JournalView(3, b"second", b"most")]
    with Journal(tmp_path / "journal") as journal:
        journal.append_view(views[0])
        journal.append(entry(1))
        journal.append_view(views[1])
    with Journal(tmp_path / "journal") as journal:
        assert journal.last_view == 3
        with pytest.raises(InvalidJournalError, match="view numbers must increase"):
            journal.append_view(views[1])
        segment = segment_of(journal, 1, 1)
    assert list(read_segment(segment.document, segment.digest).views) == views
