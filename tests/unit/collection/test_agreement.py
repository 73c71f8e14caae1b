"""After any sequence of changes, both pages, the commands and the download agree with a plain model of the rules."""

import csv
import itertools
import random
import secrets
import shutil
import time
from dataclasses import dataclass, field
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from hydra_node import Client, Config, HydraError
from hydra_node.campaigns import editing, rounds
from hydra_node.collection import copies
from hydra_node.collection.entries import Assessed, ItemFindings, Round
from hydra_node.collection.folder import MAX_UNDOS, TABLE_FILE, TEXTS_TABLE_FILE, Collections
from hydra_node.collection.index import index_of
from hydra_node.collection.part_index import part_index_of
from hydra_node.collection.parts import list_parts, to_csv
from hydra_node.collection.review.submissions import Review
from hydra_node.collection.state import submission_number
from hydra_node.collection.tables import CollectionTables
from hydra_node.dashboard import reviews
from hydra_node.datasets import audio, items
from hydra_node.gateway.people import given, keeper, listening, tickets
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.ipfs.ipld import unixfs
from tests.support.collections import SPEECH, create, holds, offer, want
from tests.support.events import FakeHistory
from tests.support.reviews import select

NAMES = ("Ada", "Bola", "Chidi", "Dayo")
ADDRESS = "write to ada@gmail.com"
SAMPLES = 1600  # an item's recording has a multiple of this that no other has, by which the test knows the item
STEPS = 60


@dataclass
class Item:
    speaker: str
    sentence: str
    is_checked: bool = False
    is_carried_over: bool = False
    is_withdrawn: bool = False
    undos: int = 0
    verdict: str = ""
    correction: str = ""
    votes: dict[str, str] = field(default_factory=dict)
    texts: dict[str, str] = field(default_factory=dict)


@dataclass
class Model:
    items: dict[int, Item] = field(default_factory=dict)
    removed: set[str] = field(default_factory=set)
    is_over: bool = False

    def heard(self, item):
        return {text for name, text in item.texts.items() if name not in self.removed}

    def text(self, item):
        heard = self.heard(item)
        return item.correction or (heard.pop() if len(heard) == 1 and ADDRESS not in heard else item.sentence)

    def state(self, item):
        against = [name for name, vote in item.votes.items() if vote == "cut_off" and name not in self.removed]
        if not (item.is_checked or item.is_carried_over or self.is_over):
            return "waiting"
        if item.verdict == "drop" or (len(against) >= 2 and not (item.verdict or item.correction)):
            return "dropped"
        if not item.correction and (len(self.heard(item)) > 1 or ADDRESS in self.heard(item)):
            return "withheld"
        return "withheld" if item.undos and not (item.is_checked or item.verdict) else "kept"

    def present(self):
        return {key: (self.state(each), self.text(each)) for key, each in self.items.items() if not each.is_withdrawn}


def key_of(sound):
    return len(sound) // SAMPLES


class World:
    def __init__(self, home, book, seed):
        self.home, self.book, self.random, self.model = home, book, random.Random(seed), Model()
        self.collections, self.collection = Collections(home / "host"), create(home / "host", prompted=("text",))
        self.numbers, self.backups, self.tables = itertools.count(1), [], None
        offer(self.collection, "one fish", "two fish", "red fish")
        book.set_state([book.join(name, 1, 9) for name in NAMES], PersonState.CONFIRMED)
        self.listening = listening.ListeningApi(FakeHistory(), self.collections, book)

    def running(self):
        return [] if self.model.is_over else [self.collection.state.campaigns[-1]]

    def index(self, collection=None):
        ended = frozenset(self.collection.state.campaigns).difference(self.running())
        return index_of(collection or self.collection, ended)

    def places(self):
        """Return the upload and the index of each item, by its key."""
        uploads = (each for each in self.collection.uploads() if each.rows)
        return {round(10 * at): (each, place) for each in uploads for place, at in enumerate(each.received.seconds)}

    def pick(self):
        """Return an item that the review shows, with the number of its submission and its index there."""
        keys = [key for key, (state, _) in self.model.present().items() if state != "waiting"]
        if not keys:
            return None, 0, 0
        upload, place = self.places()[key := self.random.choice(keys)]
        return self.model.items[key], submission_number(upload.own_id(1), 1), place

    # The changes

    def upload(self):
        if self.model.is_over:
            return
        speaker, found = self.random.choice(NAMES), []
        for key in itertools.islice(self.numbers, self.random.randint(1, 3)):
            sentence = self.random.choice(editing.list_sentences(self.collection)).text
            found.append(items.encode(SPEECH, {"audio": np.full(key * SAMPLES, key, np.int16), "text": sentence}))
            self.model.items[key] = Item(speaker, sentence)
        payload = str(unixfs.cid_of(items.pack(found)))
        self.collection.receive(found, self.book.named(speaker).account, payload, secrets.token_bytes(32))

    def validate(self):
        if not self.model.is_over:
            found = ItemFindings(advice="", clip='{"seconds": 1}')
            uploads = [each for each in self.collection.uploads() if each.rows and not each.findings.is_checked]
            checks = [
                Assessed(upload=each.number, items=(found,) * len(each.rows), is_checked=True) for each in uploads
            ]
            self.collection.record(lambda _: checks)
            for key in self.model.present():
                self.model.items[key].is_checked = True

    def listen(self):
        name = self.random.choice(NAMES)

        def ask(**fields):
            request = msgspec.convert({"campaign": 1} | fields, listening._Request)
            return self.listening._answer(self.book.named(name), request)

        if not ask(action="status")["may_listen"] or not (clip := ask(action="listen")):
            return
        [(upload, place)] = self.collection.state.items_with(clip["ticket"].split()[0])
        item = self.model.items[round(10 * upload.received.seconds[place])]
        assert item.is_checked and item.speaker != name and name not in item.votes and clip["text"] != ADDRESS
        verdict, text = self.random.choice([("keep", None), ("cut_off", None), ("keep", "blue"), ("keep", ADDRESS)])
        counted = {other: vote for other, vote in item.votes.items() if other not in self.model.removed}
        is_decided = item.verdict or item.correction or max(map([*counted.values()].count, ("keep", "cut_off"))) >= 2
        ask(action="vote", ticket=clip["ticket"], verdict=verdict, text=text)
        item.votes[name] = "skip" if is_decided else verdict
        if text and not is_decided:
            if not self.model.heard(item):
                item.texts |= {other: item.sentence for other, vote in counted.items() if vote == "keep"}
            item.texts[name] = text

    def decide(self):
        item, number, place = self.pick()
        if item is None:
            return
        review, action = Review(self.index()), self.random.choice(["drop", "keep", "correct"])
        if action == "correct":
            item.correction = f"mended {self.random.random()}"
            review.correct(number, place, item.correction)
            return
        (review.drop if action == "drop" else review.restore)(number, [place])
        heard, item.verdict = self.model.heard(item), action
        if action == "keep" and not item.correction and (len(heard) > 1 or ADDRESS in heard):
            item.correction = item.sentence

    def edit_sentence(self):
        old = self.random.choice([each for each in editing.list_sentences(self.collection) if not each.is_retired])
        text, applies = f"{old.text} {self.random.choice('abcdefgh')}"[-20:].strip(), self.random.random() < 0.7
        editing.correct_sentence(self.collection, old.index, text, apply_to_recordings=applies)
        for item in map(self.model.items.get, self.model.present() if applies else ()):
            if self.model.text(item) == old.text and (item.correction or self.model.heard(item) <= {item.sentence}):
                item.correction = text

    def remove_or_admit(self):
        name = self.random.choice(NAMES)
        self.model.removed ^= {name}
        state = PersonState.REMOVED if name in self.model.removed else PersonState.CONFIRMED
        self.book.set_state([self.book.named(name)], state)
        keeper.ignore_removed(self.collections, self.book)

    def withdraw(self):
        if places := self.places():
            upload, place = places[key := self.random.choice(sorted(places))]
            self.collection.withdraw_items(upload.number, [place])
            self.model.items[key].is_withdrawn = True
            for moved in (at for at, (each, _) in places.items() if each.number == upload.number):
                self.model.items[moved].is_carried_over = False

    def undo(self):
        if undoable := [each for each in self.collection.uploads() if self.collection.undo_until(each)]:
            back = self.collection.undo_withdrawal(self.random.choice(undoable).number)
            for item in (self.model.items[round(10 * each)] for each in back.received.seconds):
                item.is_withdrawn, item.undos = False, item.undos + 1
                assert item.undos <= MAX_UNDOS

    def close_or_reopen(self):
        self.model.is_over = not self.model.is_over
        if self.model.is_over:
            self.collection.close()
            return
        want(self.collection, 999)
        names, campaign = dict.fromkeys(("network", "sponsor"), "x"), self.collection.state.campaigns[-1] + 1
        policy = POLICY.replace(b'"COLUMNS"', msgspec.json.encode(SPEECH)).decode()
        self.collection.record(
            lambda _: [Round(campaign=campaign, items_wanted=999, seconds=9, policy=policy, **names)]
        )
        for key in self.model.present():
            self.model.items[key].is_carried_over = True

    def back_up(self):
        """Copy what a backup has, which is no database and no cache."""
        folder = self.home.parent / f"backup-{len(self.backups)}"
        for name, data in copies.contents(self.collection, pytest.fail):
            (folder / "collections/1" / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / "collections/1" / name).write_bytes(data)
        self.backups.append(Collections(folder).get(1))
        self.check_review(self.index(self.backups[-1]))

    def restore(self):
        if self.backups:
            copies.merge(self.collection, self.random.choice(self.backups))

    # What people see

    def check_review(self, index):
        present, review = self.model.present(), Review(index)
        shown = {key_of(each.row["audio"]): (each.state, each.row["text"]) for each in review.items(count=999)}
        assert shown == {key: each for key, each in present.items() if each[0] != "waiting"}
        totals = reviews.ReviewApi({1: index}.get, list, dict)._page(index, reviews._Selection())["totals"]
        states = [state for state, _ in present.values()]
        assert all(totals[state] == states.count(state) for state in ("kept", "dropped", "withheld"))
        kept = [key for key, (state, _) in present.items() if state == "kept"]
        assert sum(each.kept for each in review.people()) == len(kept) == len(select(index)[0])
        assert sum(each.kept_seconds for each in review.people()) == pytest.approx(sum(kept) * SAMPLES / 16_000)

    def check_phones(self):
        api = given.GivenApi(self.collections, self.index, self.book)
        for name in NAMES:
            person, own = self.book.named(name), [each for each in self.model.items.values() if each.speaker == name]
            uploads = (each for each in api._describe(self.collection, person).uploads if not each.withdrawal)
            reasons = sorted(item.reason for each in uploads for item in each.items)
            assert len(reasons) == sum(not each.is_withdrawn for each in own)
            dropped = [each for each in own if not each.is_withdrawn and self.model.state(each) == "dropped"]
            assert sum(each in ("cut_off", "other") for each in reasons) == len(dropped)
            assert self.collection.state.count_given(person.account) == len(own)
            assert self.collection.state.count_present(person.account) == len(reasons)

    def check_tables(self):
        if self.tables is None or self.tables.ended != self.index().ended:
            self.tables = CollectionTables(self.collection, self.index().ended)
        self.tables.write()
        rows = csv.DictReader((self.collection.path / TABLE_FILE).read_text("utf-8-sig").splitlines())
        assert sorted((row["state"].split()[0], row["text"]) for row in rows) == sorted(self.model.present().values())
        found, table = list_parts(self.collection.state), self.collection.path / TEXTS_TABLE_FILE
        assert table.read_bytes() == to_csv(found) if found else not table.exists()
        assert part_index_of(self.collection).counts().states.total() == len(found)

    def check_download(self, name):
        """Without a running host, what waits for a check counts as it would once its campaign has ended."""
        client, out = Client(Config(home=self.home), confirm=lambda _: True), self.home.parent / name
        present = Model(self.model.items, self.model.removed, is_over=True).present()
        assert client.collection(1).summary().items == len(present)
        kept = {key: text for key, (state, text) in present.items() if state == "kept"}
        if not kept:
            with pytest.raises(HydraError, match="no dataset"):
                client.dataset("campaign:1")
            return
        client.dataset("campaign:1").export(out)
        tables = [(each.parent, each.read_text("utf-8").splitlines()) for each in out.glob("*/metadata.csv")]
        rows = [(folder / row["file_name"], row["text"]) for folder, lines in tables for row in csv.DictReader(lines)]
        assert {key_of(audio.decode(file.read_bytes())): text for file, text in rows} == kept
        shutil.rmtree(out)


POLICY = b'{"title": "x", "license": "x", "consent": "x", "price_wei": 1, "max_items": 99, "columns": "COLUMNS"}'
WEIGHTS = {"upload": 3, "validate": 3, "listen": 12, "decide": 3, "edit_sentence": 1, "remove_or_admit": 1}
WEIGHTS |= {"withdraw": 3, "undo": 3, "close_or_reopen": 1, "back_up": 1, "restore": 1}


@pytest.mark.parametrize(
    ("seed", "steps_per_download"),
    [
        *((seed, STEPS) for seed in (0, 1, 7)),
        *(pytest.param(seed, 1 if seed < 4 else STEPS // 3, marks=pytest.mark.slow) for seed in range(2, 34)),
    ],
)
def test_everything_agrees_with_the_rules_after_each_change(tmp_path, monkeypatch, seed, steps_per_download):
    monkeypatch.setattr(tickets, "time", SimpleNamespace(time=lambda: time.time() + 9))  # every clip has been played
    with PeopleStore.opened(tmp_path / "people.sqlite") as book:
        world = World(tmp_path / "home", book, seed)
        monkeypatch.setattr(rounds, "running_campaigns", lambda *_: world.running())
        for step, change in enumerate(["upload", *world.random.choices([*WEIGHTS], [*WEIGHTS.values()], k=STEPS)]):
            if change != "upload" or len(world.model.items) < 40:
                getattr(world, change)()
            world.check_review(world.index())
            world.check_phones()
            world.check_tables()
            if step and step % steps_per_download == 0:
                world.check_download(f"download-{step}")
        world.collection.erase_withdrawn()
        gone = (each.correction for each in world.model.items.values() if each.is_withdrawn)
        assert not any(holds(tmp_path / "home/host", text) for text in gone if text.startswith("mended"))
