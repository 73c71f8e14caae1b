"""A person sees, hears and withdraws their own items, and nobody else's. The answers need no chain."""

import base64
import contextlib
import json
import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from harness.scripted_person import ScriptedPerson
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection.entries import Assessed, ClipVote, Decided, Decision, Entry, ItemFindings, Terms, Voted
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.index import index_of
from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.gateway.people.access import AccessApi, HostedPeople
from hydra_node.gateway.people.given import GivenApi
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.gateway.server import Gateway
from hydra_node.ipfs.ipld import unixfs
from tests.unit.gateway.test_people import refusal

COLUMNS = (Column("audio", "audio", shape=(32_000,)), Column("text", "text", "completion", shape=(99,)))
WITHDRAW, UNDO = "/data/given/withdraw", "/data/given/undo"
RANDOM = np.random.default_rng(0)


def clip_of(text: str) -> np.ndarray:
    return np.random.default_rng(list(text.encode())).integers(-9000, 9000, 800, dtype=np.int16)


def naming(*names: str) -> bytes:
    return json.dumps({"collection": 7, "names": names}).encode()


@dataclass
class Page:
    collection: Collection
    ended: set[int]
    book: PeopleStore
    ada: ScriptedPerson
    eve: ScriptedPerson

    def give(self, name: str, *texts: str) -> int:
        found = [items.encode(COLUMNS, {"audio": clip_of(text), "text": text}) for text in texts]
        payload = str(unixfs.cid_of(items.pack(found)))
        return self.collection.receive(found, self.book.named(name).account, payload, RANDOM.bytes(32)).number

    def texts(self) -> list[str]:
        return sorted(row["text"] for upload in self.collection.uploads() for row in upload.rows if row)


async def uploads_of(person: ScriptedPerson) -> list[dict[str, Any]]:
    return [upload for each in (await person.ask("/data/given"))["collections"] for upload in each["uploads"]]


async def items_of(person: ScriptedPerson, *, withdrawn: bool = False) -> dict[str, dict[str, Any]]:
    """Return what the page lists, by its sentence."""
    uploads = [each for each in await uploads_of(person) if bool(each["withdrawal"]) == withdrawn]
    return {item["cells"][0]["text"]: item for each in uploads for item in each["items"]}


@pytest.fixture
async def page(tmp_path: Path) -> AsyncIterator[Page]:
    collections = Collections(tmp_path)
    names = dict.fromkeys(("network", "sponsor", "license", "consent"), "x")
    collection = collections.create(Terms(campaign=7, title="Our voices", columns=COLUMNS, **names))
    ended = set[int]()
    async with contextlib.AsyncExitStack() as stack:
        book = stack.enter_context(PeopleStore.opened(tmp_path / "people.sqlite"))
        access = AccessApi(HostedPeople(book, {}.get, Wallet.create(), collections))
        gateway = Gateway(
            GivenApi(collections, lambda each: index_of(each, frozenset(ended)), book).routes(), access=access
        )
        port = await stack.enter_async_context(gateway.running("127.0.0.1", 0))
        links = [book.join(name, 1, 2).link(f"http://127.0.0.1:{port}") for name in ("Ada", "Eve")]
        people = [await stack.enter_async_context(ScriptedPerson.opening(each)) for each in links]
        yield Page(collection, ended, book, *people)


async def test_each_item_has_its_state_and_its_reason_also_after_the_end(page: Page) -> None:
    upload = page.give("Ada", "good", "voted out", "dropped", "noise", "private")
    page.give("Eve", "of another")
    assert {each["state"] for each in (await items_of(page.ada)).values()} == {"received"}

    fine = ItemFindings(advice="", score=64, score_reason="")
    noise = ItemFindings(advice="incoherent", score=0, score_reason="incoherent")
    private = ItemFindings(advice="", score=64, score_reason="", personal_data="phone number")
    entries: list[Entry] = [
        Assessed(upload=upload, items=(fine, fine, fine, noise, private), is_checked=True, paid_wei="1"),
        Voted(upload=upload, votes=(ClipVote(1, "a", "wrong_words"), ClipVote(1, "b", "wrong_words"))),
        Decided(upload=upload, items=(Decision(2, "cut_off"),)),
    ]
    page.collection.record(lambda _: entries)
    page.collection.close()
    page.ended.add(7)
    assert {text: (each["state"], each["reason"]) for text, each in (await items_of(page.ada)).items()} == {
        "good": ("accepted", ""),
        "voted out": ("left_out", "wrong_words"),
        "dropped": ("left_out", "cut_off"),
        "noise": ("left_out", "incoherent"),
        "private": ("left_out", "withheld"),
    }


async def test_an_unchanged_list_is_not_sent_again(page: Page) -> None:
    page.give("Ada", "one")
    listing = await page.ada.ask("/data/given")
    assert [(each["title"], each["media"]) for each in listing["collections"]] == [("Our voices", ["audio"])]
    page.give("Eve", "two")
    assert await page.ada.ask("/data/given", known=listing["version"]) is None
    page.give("Ada", "three")
    assert await page.ada.ask("/data/given", known=listing["version"]) is not None


async def test_only_its_speaker_hears_withdraws_or_restores_a_recording(page: Page) -> None:
    page.give("Ada", "one")
    page.give("Eve", "two")
    key = (await items_of(page.ada))["one"]["key"]
    [cell] = await page.ada.ask(f"/data/given/7/{key}")
    assert base64.b64decode(cell["clip"]) == clip_of("one").tobytes()
    assert await refusal(page.eve, f"/data/given/7/{key}") == 404
    await page.eve.ask(WITHDRAW, naming(key))
    assert page.texts() == ["one", "two"]

    await page.ada.ask(WITHDRAW, naming(key))
    assert await refusal(page.ada, f"/data/given/7/{key}") == 404
    [upload] = await uploads_of(page.ada)
    assert await refusal(page.eve, UNDO, naming(upload["withdrawal"])) == 404
    assert page.texts() == ["two"]
    page.book.replace_link(page.book.named("Ada"))
    assert await refusal(page.ada, "/data/given") == 401


async def test_an_item_keeps_its_key_when_others_are_withdrawn_and_when_it_comes_back(page: Page) -> None:
    page.give("Ada", "one", "two", "three")
    page.give("Ada", "four")
    before = await items_of(page.ada)
    for _ in range(2):
        await page.ada.ask(WITHDRAW, naming(before["two"]["key"], before["four"]["key"]))
        assert await items_of(page.ada) == {text: before[text] for text in ("one", "three")}
        assert await items_of(page.ada, withdrawn=True) == {text: before[text] for text in ("two", "four")}
        assert page.texts() == ["one", "three"]

    withdrawals = [each["withdrawal"] for each in await uploads_of(page.ada) if each["withdrawal"]]
    await page.ada.ask(UNDO, naming(*withdrawals))
    assert await items_of(page.ada) == before and await items_of(page.ada, withdrawn=True) == {}
    assert [each["withdrawal"] for each in await uploads_of(page.ada) if each["withdrawal"]] == withdrawals


async def test_what_is_erased_is_not_shown_and_cannot_come_back(page: Page) -> None:
    page.give("Ada", "one")
    await page.ada.ask(WITHDRAW, naming((await items_of(page.ada))["one"]["key"]))
    page.collection.erase_withdrawn()
    [upload] = await uploads_of(page.ada)
    assert (upload["items"], upload["undo_until"]) == ([], 0)
    assert await refusal(page.ada, UNDO, naming(upload["withdrawal"])) == 404


async def test_a_removed_person_lists_hears_and_withdraws_but_gives_nothing_back(page: Page) -> None:
    page.give("Eve", "one")
    page.book.set_state([page.book.named("Eve")], PersonState.REMOVED)
    key = (await items_of(page.eve))["one"]["key"]
    assert await page.eve.ask(f"/data/given/7/{key}")
    await page.eve.ask(WITHDRAW, naming(key))
    [upload] = await uploads_of(page.eve)
    assert await refusal(page.eve, UNDO, naming(upload["withdrawal"])) == 403
    assert page.texts() == []


async def test_a_recording_whose_file_is_lost_can_still_be_withdrawn(page: Page) -> None:
    page.give("Ada", "one", "two")
    shutil.rmtree(page.collection.path / "files")
    key = (await items_of(page.ada))["one"]["key"]
    assert await refusal(page.ada, f"/data/given/7/{key}") == 404
    await page.ada.ask(WITHDRAW, naming(key))
    assert page.texts() == ["two"]
