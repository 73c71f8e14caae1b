"""A record is erased in place and appended to in groups, and its readers follow that without starting over."""

import pytest

from hydra_node.collection import parts, record
from hydra_node.collection.entries import Closed, Decided, Decision
from hydra_node.datasets.campaign_manifest import Correction
from hydra_node.system import filesystem
from tests.support.collections import contents, create, give, give_all, holds, recording, reopened


@pytest.fixture
def collection(tmp_path):
    """Its first upload has a sentence, a correction and a listener's text with the word "secret"."""
    collection = create(tmp_path)
    upload, _ = give(collection, "secret one")
    give(collection, "stays")
    correction = Decision(0, corrections=(Correction("text", "secret one", "secret two"),))
    collection.record(lambda _: [Decided(upload=1, items=(correction,))])
    parts.write_texts(collection, upload.rows[0]["audio"], {"eve": "secret three"})
    return collection


def files_of(collection):
    return [collection.path / name for name in record.NAMES]


def test_a_withdrawal_rewrites_no_file_and_another_process_reads_only_the_end(collection):
    other = reopened(collection)
    state, inodes = other.state, [each.stat().st_ino for each in files_of(collection)]
    collection.withdraw([1])
    assert not holds(collection.path, "secret") and [each.stat().st_ino for each in files_of(collection)] == inodes
    assert other.state is state and not state.unerased and not state.texts.entries and not state.texts.count_by("eve")

    files_of(collection)[0].unlink()
    other.close()  # which writes both files from the lines that this process has in memory
    assert not holds(collection.path, "secret") and contents(reopened(collection)) == [recording("stays")]


def test_a_reader_that_sees_only_one_file_grow_does_not_start_over(collection):
    other, (_, second) = reopened(collection), files_of(collection)
    state, before = other.state, second.read_bytes()
    give(collection, "later")
    added = second.read_bytes()[len(before) :]
    with second.open("r+b") as file:
        file.truncate(len(before))
    other._record._stamps[1] = record._stamp(second)
    assert other.state is state and len(state.uploads) == 3
    filesystem.append_private(second, added)
    assert other.state is state and len(state.uploads) == 3 and not other._record.is_damaged


@pytest.mark.parametrize("writes", range(5))
def test_an_erasure_that_a_crash_interrupts_is_finished(collection, monkeypatch, writes):
    overwrite, allowed = filesystem.overwrite, iter(range(writes))

    def fail_in_the_middle(path, parts):
        if next(allowed, None) is None:
            overwrite(path, {offset: data[: len(data) // 2] for offset, data in parts.items()})
            raise SystemExit
        overwrite(path, parts)

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(filesystem, "overwrite", fail_in_the_middle)
        collection.withdraw([1])
        raise SystemExit
    reopened(collection).finish_withdrawals()
    assert not holds(collection.path, "secret") and contents(reopened(collection)) == [recording("stays")]


def test_an_older_copy_of_one_file_brings_nothing_back(collection):
    first, _ = files_of(collection)
    older = first.read_bytes()
    collection.withdraw([1])
    first.write_bytes(older)
    reopened(collection).finish_withdrawals()
    assert not holds(collection.path, "secret") and contents(reopened(collection)) == [recording("stays")]


def test_lines_that_belong_together_count_only_together(tmp_path):
    collection = create(tmp_path)
    _, found = give_all(collection, "ab")
    before = files_of(collection)[0].read_bytes()
    collection.record(lambda state: [*collection.part_of(state.uploads[1], [0], 2), Closed()], is_atomic=True)
    added = files_of(collection)[0].read_bytes()[len(before) :]
    for length in range(0, len(added) - 1, 23):
        for file, text in zip(files_of(collection), (before + added[:length], before), strict=True):
            file.write_bytes(text)
        assert contents(reopened(collection)) == found
        give(reopened(collection), "c")
        assert contents(reopened(collection)) == [*found, recording("c")]
