"""A collection keeps every item bit for bit and every decision, through crashes and damage, until it is withdrawn."""

import random
import shutil
import subprocess
import sys
import time

import av
import numpy as np
import pytest

from hydra_node.collection import record
from hydra_node.collection.entries import ClipVote, Decided, Decision, Voted
from hydra_node.collection.files import DamagedFileError
from hydra_node.collection.folder import SET_ASIDE_SECONDS, CollectionClosedError, Collections
from hydra_node.datasets import items
from hydra_node.datasets.campaign_manifest import Correction
from hydra_node.datasets.columns import Column
from hydra_node.errors import NewerFormatError
from tests.support.collections import SPEECH, contents, create, give, holds, reopened

CHAT = [{"role": "user", "content": "ẹ"}, {"role": "assistant", "content": "b"}]
RANDOM = np.random.default_rng(0)


@pytest.mark.parametrize(
    ("column", "value"),
    [
        (SPEECH[0], np.array([-32_768, 32_767, 0, 1, -1] * 999, np.int16)),
        (SPEECH[0], np.array([7], np.int16)),
        (SPEECH[0], np.zeros(32_000, np.int16)),
        (Column("x", "image", shape=(9, 9, 3)), RANDOM.integers(0, 256, (7, 9, 3), np.uint8)),
        (Column("x", "image", shape=(9, 9)), RANDOM.integers(0, 256, (9, 5), np.uint8)),
        (Column("x", "array", shape=(2, 3), dtype="float32"), RANDOM.normal(size=(2, 3)).astype(np.float32)),
        (Column("x", "number"), 0.1 + 0.2),
        (Column("x", "number"), None),
        (Column("x", "text", shape=(99,)), 'ọjà "new"\nline\u2028'),
        (
            Column("x", "messages", shape=(999,)),
            CHAT,
        ),
    ],
    ids=lambda each: getattr(each, "kind", ""),
)
def test_an_item_of_any_kind_comes_back_bit_for_bit(tmp_path, column, value):
    collection, item = create(tmp_path, (column,)), items.encode([column], {column.name: value})
    collection.receive([item, b"malformed"], "ada", "cid", b"1")
    assert contents(reopened(collection)) == [item, b""]


def test_a_recording_is_an_ordinary_file(tmp_path):
    upload, item = give(collection := create(tmp_path), "habari")
    with av.open(str(collection.path / upload.rows[0]["audio"])) as file:
        samples = np.concatenate([frame.to_ndarray()[0] for frame in file.decode(audio=0)])
    assert (samples == items.parse(SPEECH, item)["audio"]).all()


def test_a_repeated_upload_stays_one_but_two_people_may_give_the_same(tmp_path):
    collection = create(tmp_path)
    assert [give(collection, "habari", person)[0].number for person in ("ada", "ada", "bo")] == [1, 1, 2]
    collection.withdraw([1])
    assert len(contents(collection)) == 1


def test_a_closed_collection_takes_only_what_was_accepted_before(tmp_path):
    give(collection := create(tmp_path), "first")
    reopened(collection).close()
    with pytest.raises(CollectionClosedError):
        give(collection, "late")
    give(collection, "first")
    give(collection, "through the chain", is_new=False)
    assert len(collection.uploads()) == 2


@pytest.mark.parametrize("seed", range(30))
def test_damage_to_either_record_loses_nothing_and_heals(tmp_path, seed):
    chance, collection, given = random.Random(seed), create(tmp_path), []
    for number in range(1, 5):
        given.append(give(collection, f"sentence {number}")[1])
        voted = Voted(upload=number, votes=(ClipVote(0, "bo", "keep"),))
        collection.record(lambda _, voted=voted: [voted])
        file = collection.path / chance.choice(record.NAMES)
        data = file.read_bytes()
        at = chance.randrange(len(data))
        faults = (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], data + data[:at], bytes(len(data)))
        file.unlink()
        if damaged := chance.choice((*faults, None)):
            file.write_bytes(damaged)
        collection = reopened(collection)
        assert contents(collection) == given and all(each.voted.votes for each in collection.uploads())
    collection.tidy(time.time())
    assert len({(collection.path / name).read_bytes() for name in record.NAMES}) == 1


def test_a_damaged_file_is_named_and_costs_only_its_item(tmp_path):
    collection = create(tmp_path)
    (first, _), (second, item) = give(collection, "one"), give(collection, "two")
    file = collection.path / first.rows[0]["audio"]
    for data in (file.read_bytes()[:-300], (collection.path / second.rows[0]["audio"]).read_bytes(), b""):
        file.write_bytes(data)
        with pytest.raises(DamagedFileError, match=file.name):
            collection.read(first.rows[0])
    assert collection.read(second.rows[0]) == item


def test_reading_writes_nothing_and_a_copy_is_a_collection(tmp_path):
    _, item = give(create(tmp_path / "host"), "habari")
    shutil.copytree(tmp_path / "host", tmp_path / "copy", ignore=shutil.ignore_patterns("lock", record.NAMES[0]))
    before = sorted((each, each.stat().st_mtime_ns) for each in (tmp_path / "copy").rglob("*"))
    assert contents(Collections(tmp_path / "copy").get(1)) == [item]
    assert before == sorted((each, each.stat().st_mtime_ns) for each in (tmp_path / "copy").rglob("*"))


def test_a_withdrawal_leaves_the_collection_at_once_and_the_disk_after_a_week(tmp_path):
    collection = create(tmp_path)
    other = reopened(collection)
    (upload, _), (_, item) = give(collection, "secret"), give(collection, "stays")
    decided = Decided(upload=1, items=(Decision(0, corrections=(Correction("text", "secret", "Secret"),)),))
    other.record(lambda _: [decided])
    collection.withdraw([upload.number])
    assert contents(other) == [item] and not holds(collection.path, "ecret")
    assert len(list(collection.path.rglob("*.flac"))) == 1

    other.tidy(time.time() + SET_ASIDE_SECONDS - 60)
    assert holds(tmp_path, "secret") and len(list(tmp_path.rglob("*.flac"))) == 2
    other.tidy(time.time() + SET_ASIDE_SECONDS)
    assert not holds(tmp_path, "secret") and len(list(tmp_path.rglob("*.flac"))) == 1


def test_a_withdrawal_that_a_crash_interrupts_is_finished(tmp_path, monkeypatch):
    give(collection := create(tmp_path), "secret")
    monkeypatch.setattr(collection, "_finish_withdrawals", lambda: None)
    collection.withdraw([1])
    assert contents(reopened(collection)) == []
    reopened(collection).tidy(time.time())
    assert not holds(collection.path, "secret") and not list(collection.path.rglob("*.flac"))


def test_a_newer_format_is_refused_before_anything_is_written(tmp_path, monkeypatch):
    collection = create(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(record, "FORMAT", record.FORMAT + 1)
        collection.close()
    before = (collection.path / record.NAMES[0]).read_bytes()
    with pytest.raises(NewerFormatError):
        reopened(collection).tidy(0)
    assert (collection.path / record.NAMES[0]).read_bytes() == before


WRITER = """
import itertools, pathlib, sys
from tests.support.collections import create, give
collection = create(pathlib.Path(sys.argv[1]))
for number in itertools.count():
    give(collection, f"{sys.argv[2]} {number}", sys.argv[2])
    print(f"{sys.argv[2]} {number}", flush=True)
"""


def test_writers_that_are_killed_lose_nothing_that_they_have_acknowledged(tmp_path):
    commands = ([sys.executable, "-c", WRITER, tmp_path, name] for name in ("a", "b"))
    writers = [subprocess.Popen(each, stdout=subprocess.PIPE, text=True) for each in commands]
    thanked = [each.stdout.readline().strip() for each in writers for _ in range(20)]
    for each in writers:
        each.kill()
        thanked += each.communicate()[0].splitlines()
    kept = [items.parse(SPEECH, item)["text"] for item in contents(Collections(tmp_path).get(1))]
    assert set(thanked) <= set(kept) and len(kept) == len(set(kept))
