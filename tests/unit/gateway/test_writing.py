"""Who may hear a recording that waits for a text, write that text, hear the consent, and dictate."""

import asyncio
import base64
import contextlib
import json
import secrets
import time
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import web

from harness.scripted_person import PageRefusedError, ScriptedPerson
from hydra_node.campaigns import free_speech, rounds
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection import files, parts
from hydra_node.collection.entries import Assessed, Decided, Decision, Drafted, ItemFindings, Round, Terms
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.index import index_of
from hydra_node.collection.review import votes
from hydra_node.collection.texts import ORGANIZER, TextState
from hydra_node.datasets import audio, items
from hydra_node.errors import HydraError
from hydra_node.gateway.people import dictation, keeper, listening, tickets, writing
from hydra_node.gateway.people.access import AccessApi, GroupCode, HostedPeople
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.gateway.server import Gateway
from hydra_node.ipfs.ipld import unixfs
from hydra_node.p2p import tasks
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from tests.support.collections import add_archive, create, give, holds, offer
from tests.support.events import FakeHistory
from tests.support.recordings import speak, tone
from tests.support.systems import not_on_windows

# A model that says how many bytes it has heard, and fails on a clip of four.
MODEL = """
import json, struct, sys
while header := sys.stdin.buffer.read(4):
    clip = sys.stdin.buffer.read(*struct.unpack("<I", header))
    assert len(clip) != 4
    print(json.dumps(f"heard {len(clip)}"), flush=True)
"""


@dataclass
class Page:
    collections: Collections
    collection: Collection
    ended: set[int]
    book: PeopleStore
    api: writing.WritingApi
    people: dict[str, ScriptedPerson]
    clock: SimpleNamespace
    shared: list

    async def ask(self, name, action, collection=1, **fields):
        body = json.dumps({"action": action, "collection": collection, **fields}).encode()
        return await self.people[name].ask("/texts", body)

    async def answer(self, name, text, collection=1):
        """Get a part, play it, give it a text, and return the part's clip, or None if there is no part."""
        part = await self.ask(name, "next", collection)
        self.clock.ahead += 3
        if part:
            await self.ask(name, "write", collection, ticket=part["ticket"], text=text)
        return part and part["ticket"].split()[0]


async def status_of(request):
    with pytest.raises(PageRefusedError) as refusal:
        await request
    return refusal.value.status


@pytest.fixture
async def page(tmp_path, monkeypatch):
    collections, collection = Collections(tmp_path), create(tmp_path, prompted=("text",))
    ended, shared = set[int](), []
    clock: SimpleNamespace = SimpleNamespace(ahead=0, time=lambda: time.time() + clock.ahead)
    for module in (writing, tickets):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(dictation, "_WORKER", ("-c", MODEL))
    async with contextlib.AsyncExitStack() as stack:
        book = stack.enter_context(PeopleStore.opened(tmp_path / "people.sqlite"))
        access = AccessApi(HostedPeople(book, {"code": GroupCode(1, 9)}.get, Wallet.create(), collections))
        api = writing.WritingApi(collections, lambda each: index_of(each, frozenset(ended)), book)
        dictating = dictation.DictationApi(book, lambda: next(iter(shared), None))
        stack.push_async_callback(dictating._stop)
        gateway = Gateway([*api.routes(), *dictating.routes()], access=access)
        url = f"http://127.0.0.1:{await stack.enter_async_context(gateway.running('127.0.0.1', 0))}"
        joined = [book.join(name, 1, 9) for name in ("Ada", "Bola", "Chidi", "Newcomer")]
        book.set_state(joined[:3], PersonState.CONFIRMED)
        people = {each.name: await stack.enter_async_context(ScriptedPerson.opening(each.link(url))) for each in joined}
        people["Stranger"] = ScriptedPerson(people["Ada"].http, url)
        yield Page(collections, collection, ended, book, api, people, clock, shared)


async def test_writers_see_the_instructions_unless_those_are_for_speakers(page):
    terms = {"title": "x", "license": "x", "consent": "x", "price_wei": 1, "columns": page.collection.terms.columns}
    policy = CampaignPolicy.from_fields(instructions="Mark high tones.", max_items=20, **terms).to_json().decode()
    first = Round(campaign=1, network="x", sponsor="x", policy=policy, items_wanted=1, seconds=1)
    page.collection.record(lambda _: [first])
    add_archive(page.collection, 1)
    assert (await page.ask("Ada", "next"))["instructions"] == ""
    page.collection.close()
    assert (await page.ask("Ada", "next"))["instructions"] == "Mark high tones."


async def test_the_least_certain_come_first_and_two_people_get_different_parts(page):
    undrafted, sure, doubted, unsure = add_archive(page.collection, 4)
    offer(page.collection, "Ɔkɔ ɛ\u0301 wá")
    confidences = {sure: 0.9, doubted: 0.1, unsure: 0.5}
    parts.add_drafts(page.collection, [Drafted(clip=k, text="guess", confidence=v) for k, v in confidences.items()])

    first = await page.ask("Ada", "next")
    assert base64.b64decode(first["clip"]) == audio.to_bytes(files.read_clip(page.collection.path, doubted))
    assert (first["text"], first["is_draft"], first["letters"]) == ("guess", True, ["á", "ɔ", "ɛ\u0301"])
    assert await page.ask("Ada", "next") == first and "story" not in str(first)
    assert await page.answer("Bola", "b") == unsure
    assert [await page.answer("Ada", "a") for _ in range(5)] == [doubted, sure, undrafted, unsure, {}]
    assert page.collection.state.texts.of(unsure).state is TextState.DISPUTED
    assert await page.ask("Ada", "status") == {"collections": [{"number": 1, "title": "x"}], "written": 4}
    assert {await page.answer("Chidi", "a") for _ in range(3)} == {doubted, sure, undrafted}
    assert await page.ask("Bola", "next") == {}


async def test_only_the_confirmed_write_and_only_what_they_were_given_and_have_played(page):
    given, other = add_archive(page.collection, 2)
    assert (await page.ask("Newcomer", "status"))["collections"] == []
    assert [await status_of(page.ask(name, "next")) for name in ("Newcomer", "Stranger")] == [403, 401]

    page.clock.time = lambda: 2e9 + page.clock.ahead
    ticket = (await page.ask("Ada", "next"))["ticket"]
    assert await status_of(page.ask("Ada", "write", ticket=ticket, text="unheard")) == 400
    page.clock.ahead += 1
    for name, shown in [("Bola", ticket), ("Ada", ticket.replace(given, other)), ("Ada", ""), ("Ada", "é ² x")]:
        assert await status_of(page.ask(name, "write", ticket=shown, text="forged")) == 410

    page.api._held.clear()  # as after a restart
    for _ in range(2):  # the first answer was lost
        assert await page.ask("Ada", "write", ticket=ticket, text="heard") == {"written": 1}
    assert [each.text for found in page.collection.state.texts.entries.values() for each in found] == ["heard"]

    page.book.set_state([page.book.named("Ada")], PersonState.REMOVED)
    keeper.ignore_removed(page.collections, page.book)
    assert await status_of(page.ask("Ada", "next")) == 403 and await page.answer("Bola", "b") == given


async def test_a_writer_mends_only_their_last_open_answers_and_only_so_often(page):
    clips = add_archive(page.collection, writing.MENDABLE_ANSWERS + 2)
    oldest = (await page.ask("Ada", "next"))["ticket"]
    answered = [await page.answer("Ada", "a") for _ in clips[:-1]]
    parts.write_texts(page.collection, answered[1], {ORGANIZER: "settled"})
    assert [each["clip"] for each in (await page.ask("Ada", "recent"))["answers"]] == answered[:1:-1]
    for name, clip in [("Ada", answered[0]), ("Ada", answered[1]), ("Ada", clips[-1]), ("Bola", answered[-1])]:
        assert await status_of(page.ask(name, "again", clip=clip)) == 410
    assert await status_of(page.ask("Ada", "again", ticket=oldest)) == 410
    assert await status_of(page.ask("Ada", "write", ticket=oldest, text="too late")) == 410

    ticket = (await page.ask("Ada", "again", clip=answered[-1]))["ticket"]
    for version in range(1, writing.MAX_VERSIONS):
        await page.ask("Ada", "write", ticket=ticket, text=str(version))
    assert await status_of(page.ask("Ada", "write", ticket=ticket, text="once more")) == 410
    assert len(page.collection.state.texts.entries[answered[-1]]) == writing.MAX_VERSIONS


async def test_a_part_that_was_skipped_must_still_be_played(page):
    add_archive(page.collection, 1)
    clip = await page.answer("Ada", None)
    page.clock.time = lambda: 2e9
    ticket = (await page.ask("Ada", "again", clip=clip))["ticket"]
    assert await status_of(page.ask("Ada", "write", ticket=ticket, text="unheard")) == 400


async def test_nobody_can_skip_through_an_archive(page, monkeypatch):
    monkeypatch.setattr(votes, "MAX_DAILY_SKIPS", 2)
    clips = add_archive(page.collection, 4)
    (page.collection.path / clips[0]).unlink()
    assert [await page.answer("Ada", None) for _ in range(2)] == clips[1:3]
    with pytest.raises(PageRefusedError, match="enough recordings for one day"):
        await page.ask("Ada", "next")


async def test_an_answer_is_heard_only_by_others_while_it_is_checked_kept_and_not_withdrawn(page):
    names = dict.fromkeys(("network", "sponsor", "title", "license", "consent"), "x")
    columns = free_speech.QUESTIONS.columns
    answers = page.collections.create(Terms(campaign=2, columns=columns, prompted=("question",), **names))
    uploads = []
    for number in range(3):
        found = [items.encode(columns, {"question": "Why?", "audio": speak(number)})]
        payload = str(unixfs.cid_of(items.pack(found)))
        uploads.append(answers.receive(found, page.book.named("Ada").account, payload, secrets.token_bytes(32)))
    kept, dropped, withdrawn = uploads
    assert await page.ask("Bola", "next", 2) == {}

    answers.record(lambda _: [Decided(upload=dropped.number, items=(Decision(0, "other"),))])
    page.ended.add(2)
    assert await page.ask("Ada", "next", 2) == {}
    assert await page.answer("Bola", "because", 2) == kept.rows[0]["audio"]
    part = await page.ask("Bola", "next", 2)
    assert part["text"] == "" and "Why" not in str(part)

    answers.withdraw([withdrawn.number])
    page.clock.ahead += 3
    assert await status_of(page.ask("Bola", "write", 2, ticket=part["ticket"], text="a secret")) == 410
    assert await page.ask("Bola", "next", 2) == {} and not holds(answers.path, "secret")


@pytest.fixture
def listened(page, monkeypatch):
    """Return the clip of the sentence "read", and a function that asks the page for a listener."""
    monkeypatch.setattr(rounds, "running_campaigns", lambda *_: [1])
    page.clock.ahead = 1  # the clip has been played
    upload, _ = give(page.collection, "read", page.book.named("Chidi").account)
    finding = ItemFindings(advice="", clip='{"seconds": 1}')
    page.collection.record(lambda _: [Assessed(upload=upload.number, items=(finding,), is_checked=True)])
    api = listening.ListeningApi(FakeHistory(), page.collections, page.book)

    def ask(name, action, **fields):
        request = msgspec.convert({"action": action, "campaign": 1} | fields, listening._Request)
        return api._answer(page.book.named(name), request)

    return upload.rows[0]["audio"], ask


@pytest.mark.parametrize(
    ("first", "second", "state"),
    [("red fox", "red fox", TextState.WRITTEN), ("read", "red fox", TextState.DISPUTED), ("read", "read", "waiting")],
)
async def test_a_listener_corrects_a_sentence_and_the_next_one_sees_that(page, listened, first, second, state):
    sound, ask = listened
    for name, shown, text in [("Ada", "read", first), ("Bola", first, second)]:
        clip = ask(name, "listen")
        assert clip["text"] == clip["cells"][1]["text"] == shown
        for ticket, refused in [
            (clip["ticket"], " "),
            (clip["ticket"], "xxx"),
            (clip["ticket"], "x" * 100),
            ("forged", "forged"),
        ]:
            with pytest.raises(HydraError):
                ask(name, "vote", ticket=ticket, verdict="keep", text=refused)
        ask(name, "vote", ticket=clip["ticket"], verdict="keep", text=text)
    assert page.collection.state.texts.of(sound).state == state


async def test_a_listener_mends_a_correction_whose_answer_was_lost(page, listened):
    sound, ask = listened
    ticket = ask("Ada", "listen")["ticket"]
    for version in range(writing.MAX_VERSIONS):
        ask("Ada", "vote", ticket=ticket, verdict="keep", text=f"red {version}")
    with pytest.raises(HydraError, match="not waiting"):
        ask("Ada", "vote", ticket=ticket, verdict="keep", text="once more")
    assert page.collection.state.texts.of(sound).text == f"red {writing.MAX_VERSIONS - 1}"
    assert [each.verdict for each in page.collection.uploads()[0].voted.votes] == ["keep"]


async def test_a_vote_against_a_false_correction_disputes_it_and_does_not_drop_the_clip(page, listened):
    sound, ask = listened
    ask("Ada", "vote", ticket=ask("Ada", "listen")["ticket"], verdict="keep", text="junk")
    ask("Bola", "vote", ticket=ask("Bola", "listen")["ticket"], verdict="wrong_words")
    assert page.collection.state.texts.of(sound).state is TextState.DISPUTED
    assert {each.verdict for each in page.collection.uploads()[0].voted.votes} == {"keep", "skip"}


async def test_the_consent_can_be_heard_with_the_code_before_joining(page):
    def ask(name, **fields):
        return page.people[name].ask("/consent", json.dumps(fields).encode())

    assert await ask("Stranger", code="code") == {"is_spoken": False}
    parts.set_spoken_consent(page.collection, tone(200))
    parts.set_spoken_consent(page.collection, tone(300))
    for answer in (
        await ask("Stranger", code="code", with_sound=True),
        await ask("Ada", collection=1, with_sound=True),
    ):
        assert base64.b64decode(answer["clip"]) == audio.to_bytes(tone(300))
    assert (
        await status_of(ask("Stranger", code="guess")) == 403 and len(list(page.collection.path.rglob("*.flac"))) == 1
    )


async def test_dictation_is_for_the_confirmed_is_bounded_and_leaves_nothing(page, tmp_path, monkeypatch, caplog):
    def dictate(name, clip):
        return page.people[name].ask("/dictation", clip)

    assert await page.people["Ada"].ask("/dictation") == {"max_samples": 0}
    assert await status_of(dictate("Ada", b"secret")) == 404
    page.shared.append(page.collection.path)
    assert [await status_of(dictate(name, b"secret")) for name in ("Newcomer", "Stranger")] == [403, 401]
    assert [await status_of(dictate("Ada", clip)) for clip in (b"", b"odd", bytes(960_002), b"fail")] == [
        400,
        400,
        413,
        503,
    ]

    answers = await asyncio.gather(dictate("Ada", b"secret"), dictate("Bola", b"a secret"))
    assert answers == [{"text": "heard 6"}, {"text": "heard 8"}]
    assert not holds(tmp_path, "a secret") and not holds(tmp_path, "heard 8") and "heard" not in caplog.text
    monkeypatch.setattr(dictation, "MAX_WAITING", 0)
    assert await status_of(dictate("Ada", b"secret")) == 503


@not_on_windows("uvloop")
def test_a_model_that_has_closed_its_input_counts_as_failed_on_uvloop(tmp_path, monkeypatch):
    deaf = "import os, time; os.read(0, 99); os.close(0); print('0', flush=True); time.sleep(60)"
    monkeypatch.setattr(dictation, "_WORKER", ("-c", deaf))
    api = dictation.DictationApi(Mock(), Mock())
    monkeypatch.setattr(api, "_model_for", lambda _: tmp_path)

    async def dictate_twice():
        await api._in_turn(Mock(), b"ab")
        with contextlib.suppress(ConnectionError):
            await asyncio.wait_for(api._process.stdin.wait_closed(), 20)
        with pytest.raises(web.HTTPServiceUnavailable):
            await api._in_turn(Mock(), b"ab")

    tasks.run(dictate_twice())
