"""Seeded schedules of faults on a host's folder, while people send, vote and withdraw, and the organizer decides.

Each step runs the host's own code in a process of its own, which may be killed between any two of its writes, or find
the disk full in the middle of one. A step that has returned is acknowledged, and must last. Of any other, both outcomes
are right. There is no chain here: `test_running_host` applies such faults to the host's real processes.
"""

import os
import random
import resource
import signal
import sqlite3
import sys
import time
import traceback
from dataclasses import dataclass, field

import pytest

from hydra_node.collection.entries import Assessed, ItemFindings
from hydra_node.collection.files import DamagedFileError, to_row
from hydra_node.collection.folder import SET_ASIDE_SECONDS
from hydra_node.collection.index import final_index
from hydra_node.collection.record import NAMES
from hydra_node.collection.review import votes
from hydra_node.collection.review.submissions import Review
from hydra_node.collection.state import submission_number
from hydra_node.collection.status import ItemVerdict
from hydra_node.errors import HydraError
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.hosting import upkeep
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.recovery.backups import discard_unpacked, restore_backup, write_backup
from hydra_node.hosting.recovery.chain_record import ChainRecord
from hydra_node.p2p.identity import Identity
from tests.support.collections import SPEECH, create, give_all, holds, recording, want

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="it forks"),
    pytest.mark.filterwarnings("ignore:.*fork"),
]

STEPS = 30
PEOPLE = ("Ada", "Bola", "Chidi")
_WRITES = ("os.rename", "os.remove", "os.mkdir", "os.truncate", "sqlite3.connect")
_REFUSED, _FAILED = 3, 4


def run_with_fault(step, fault, count):
    """Run `step` in a child process, with a fault after `count` writes or bytes. Return whether it has finished."""
    if child := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert code in (0, _REFUSED, -signal.SIGKILL)
        return code == 0
    writes = iter(range(count))

    def watch(event, arguments):
        is_write = event in _WRITES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR))
        if is_write and next(writes, None) is None:
            os.kill(os.getpid(), signal.SIGKILL)

    try:
        if fault == "kill":
            sys.addaudithook(watch)
        elif fault == "full disk":
            resource.setrlimit(resource.RLIMIT_FSIZE, (count, count))
        step()
        os._exit(0)
    except (HydraError, OSError, sqlite3.OperationalError) as error:
        if fault != "full disk" and isinstance(error, OSError):
            traceback.print_exc()
            os._exit(_FAILED)
        os._exit(_REFUSED)
    finally:
        traceback.print_exc()
        os._exit(_FAILED)


@dataclass
class Clip:
    """What may be true of one recording. Each set has every value that an unacknowledged step has left possible."""

    is_there: set[bool]
    texts: set[str]
    is_dropped: set[bool] = field(default_factory=lambda: {False})
    votes: int = 0
    is_damaged: bool = False


def settle(possible, value, is_acknowledged):
    if is_acknowledged:
        possible.clear()
    possible.add(value)


class Schedule:
    def __init__(self, root, seed):
        self.root, self.random = root, random.Random(seed)
        self.folder = HostFolder(root / "home/host")
        self.collection = create(self.folder.path)
        Identity.load_or_create(self.folder.key_file)
        with PeopleStore.opened(self.folder.people_file) as book:
            self.people = [book.join(name, 1, 9) for name in PEOPLE]
        self.clips: dict[str, Clip] = {}
        self.backups = []

    def attempt(self, step):
        fault = self.random.choice(["", "", "", "kill", "kill", "full disk"])
        count = self.random.randrange(12) if fault == "kill" else self.random.choice([0, 900, 3000, 9000, 40_000])
        return run_with_fault(step, fault, count + self.random.randrange(300) * (fault == "full disk"))

    def pick(self):
        """Return the text, the upload and the index of some item that is in the collection, or None."""
        found = [(row["text"], each, at) for each in self.collection.uploads() for at, row in enumerate(each.rows)]
        return self.random.choice(found) if found else None

    def review(self, collection=None):
        return Review(final_index(collection or self.collection))

    # What people and the organizer do

    def send(self):
        texts = [f"<clip {len(self.clips) + each}>" for each in range(self.random.randint(1, 3))]
        account = self.random.choice(self.people).account
        is_thanked = self.attempt(lambda: give_all(self.collection, texts, account))
        self.clips |= {text: Clip({True} if is_thanked else {True, False}, {text}) for text in texts}

    def vote(self):
        """The validator checks what it has got, unless its vote lapses, and somebody confirms a recording."""
        unchecked = [each for each in self.collection.uploads() if each.rows and not each.assessed]
        found = ItemFindings(advice="", clip='{"seconds": 1}')
        checks = [Assessed(upload=each.number, items=(found,) * len(each.rows), is_checked=True) for each in unchecked]
        self.attempt(lambda: self.collection.record(lambda _: checks))
        account, index = self.random.choice(self.people).account, final_index(self.collection)
        if held := votes.ListeningQueue().assign(index, account):
            [(upload, place)] = self.collection.state.items_with(held.clip)
            if self.attempt(lambda: votes.cast_vote(index, account, held.clip, ItemVerdict.KEEP)):
                self.clips[upload.rows[place]["text"]].votes += 1

    def decide(self):
        if picked := self.pick():
            text, upload, index = picked
            number, review, clip = submission_number(upload.own_id(1), 1), self.review(), self.clips[text]
            if self.random.random() < 0.5:
                settle(clip.is_dropped, True, self.attempt(lambda: review.drop(number, [index])))
            else:
                words = f"{text} corrected {self.random.random()}"
                settle(clip.texts, words, self.attempt(lambda: review.correct(number, index, words)))

    def withdraw(self):
        if picked := self.pick():
            _, upload, index = picked
            indices = self.random.choice([[index], range(len(upload.rows))])
            is_done = self.attempt(lambda: self.collection.withdraw_items(upload.number, indices))
            for each in indices:
                settle(self.clips[upload.rows[each]["text"]].is_there, False, is_done)

    def close_or_reopen(self):
        self.attempt(self.collection.close if self.random.random() < 0.3 else lambda: want(self.collection, 99))

    def back_up(self):
        file = self.root / f"backup-{self.random.random()}.zip"
        if self.attempt(lambda: write_backup(self.folder, ChainRecord(), file, lambda _: None)):
            self.backups.append(file)
            empty = HostFolder(file.with_suffix("") / "host")
            restore_backup(file, empty, lambda _: None)
            self.check(empty)

    def restore(self):
        if self.backups:
            file = self.random.choice(self.backups)
            self.attempt(lambda: restore_backup(file, self.folder, lambda _: None))

    # Damage

    def cut_a_file(self):
        """Cut any one database, record or cache short, and start the host again."""
        self.start()  # so that what an earlier fault has damaged is mended
        names = ("*.sqlite", "people.copy.json", *NAMES)
        file = self.random.choice(sorted(each for name in names for each in self.folder.path.rglob(name)))
        os.truncate(file, self.random.randrange(file.stat().st_size + 1))
        self.start()

    def cut_an_item(self):
        if self.random.random() < 0.3 and (picked := self.pick()):
            text, upload, index = picked
            os.truncate(self.collection.path / upload.rows[index]["audio"], 100)
            self.clips[text].is_damaged = True

    def start(self):
        discard_unpacked(self.folder)
        upkeep.tidy_collections(self.folder)
        upkeep.erase_withdrawn(self.folder, lambda _campaign: False)
        with PeopleStore.opened(self.folder.people_file) as book:
            book.everybody()

    # The promises

    def check(self, folder):
        with PeopleStore.opened(folder.people_file) as book:
            assert [book.with_secret(each.secret) for each in self.people] == self.people
        collection = folder.collections.get(1)
        review = self.review(collection)
        seen = []
        for upload in collection.uploads():
            for index, row in enumerate(upload.rows):
                clip = self.clips[row["text"]]
                seen.append(row["text"])
                try:
                    assert collection.read(row) == recording(row["text"])
                except DamagedFileError as error:
                    assert clip.is_damaged and row["audio"] in str(error)
                    continue
                item = review.items(submission_number(upload.own_id(1), 1))[index]
                assert item.row["text"] in clip.texts and (item.state == "dropped") in clip.is_dropped
                assert item.check.votes_for >= clip.votes
        assert len(seen) == len(set(seen))
        assert [text for text, clip in self.clips.items() if (text in seen) not in clip.is_there] == []

    def check_erasure(self):
        self.collection.tidy(time.time() + SET_ASIDE_SECONDS)
        present = [row for upload in self.collection.uploads() for row in upload.rows]
        for text in {text for text, clip in self.clips.items() if clip.is_there == {False}}:
            name = files_name(text)
            assert not holds(self.folder.path.parent, text) and not list(self.folder.path.parent.rglob(name)), text
        assert len(present) >= sum(clip.is_there == {True} for clip in self.clips.values())


def files_name(text):
    row, _ = to_row(SPEECH, recording(text))
    return row["audio"].rpartition("/")[2]


@pytest.mark.parametrize(
    "seed", [pytest.param(each, marks=pytest.mark.smoke if each < 5 else pytest.mark.slow) for each in range(200)]
)
def test_nothing_acknowledged_is_lost_and_nothing_withdrawn_is_kept(tmp_path, seed):
    schedule = Schedule(tmp_path, seed)
    weights = {"send": 6, "vote": 3, "decide": 4, "withdraw": 3, "close_or_reopen": 1, "back_up": 2, "restore": 2}
    weights |= {"cut_a_file": 2, "cut_an_item": 1}
    for step in schedule.random.choices(list(weights), list(weights.values()), k=STEPS):
        getattr(schedule, step)()
    schedule.start()
    schedule.check(schedule.folder)
    schedule.check_erasure()
