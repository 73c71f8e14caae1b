"""The people on a host's page: joining, links, and what one phone can do to the others. The chain is left out."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from harness.scripted_person import PageRefusedError, ScriptedPerson
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError
from hydra_node.gateway.data import uploads
from hydra_node.gateway.people.access import AccessApi, GroupCode, HostedPeople
from hydra_node.gateway.people.routes import PeopleDataApi
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.gateway.server import Gateway
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.web import server as web_server
from tests.support.items import array_view, raw_item

CODE = "c" * 32
PLACES = 40
COLUMNS = array_view((2, 2), classes=2).columns
POLICY = CampaignPolicy(
    title="t", columns=COLUMNS, reference="", license="CC0-1.0", consent="c", max_items=12, price_wei=1
)
ITEM = raw_item(bytes(4), 0)
UPLOAD = uploads.HEADER.pack(0, len(ITEM)) + ITEM


@pytest.fixture
def book(tmp_path: Path) -> Iterator[PeopleStore]:
    with PeopleStore.opened(tmp_path / "people.sqlite") as opened:
        yield opened


@dataclass
class Page:
    port: int
    relayer: MagicMock
    stack: contextlib.AsyncExitStack

    async def open(self, fragment: str, name: str = "") -> ScriptedPerson:
        link = f"http://127.0.0.1:{self.port}/#{fragment}"
        return await self.stack.enter_async_context(ScriptedPerson.opening(link, name))

    async def join(self, name: str) -> ScriptedPerson:
        return await self.open(f"class={CODE}", name)

    async def begin_upload(self, person: ScriptedPerson) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Send all of an upload but its last byte, and return once the page has seen that."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.stack.callback(writer.close)
        head = f"Host: localhost\r\nAuthorization: Bearer {person.secret}\r\nContent-Length: {len(UPLOAD)}"
        writer.write(f"POST /data/submissions?campaign=1 HTTP/1.1\r\n{head}\r\nExpect: 100-continue\r\n\r\n".encode())
        await reader.readuntil(b"100 Continue\r\n\r\n")
        writer.write(UPLOAD[:-1])
        return reader, writer


@pytest.fixture
async def page(book: PeopleStore, tmp_path: Path) -> AsyncIterator[Page]:
    people = HostedPeople(book, {CODE: GroupCode(1, PLACES)}.get, Wallet.create(), MagicMock())
    relayer = MagicMock(policy=lambda _: POLICY, prompts=AsyncMock(return_value=None))
    relayer.submit.return_value = MagicMock(received=MagicMock(commitment="00" * 32))
    gateway = Gateway(PeopleDataApi(relayer, MagicMock(), people, tmp_path).routes(), access=AccessApi(people))
    async with gateway.running("127.0.0.1", 0) as port, contextlib.AsyncExitStack() as stack:
        yield Page(port, relayer, stack)


async def refusal(person: ScriptedPerson, path: str, body: bytes | None = None, **query: str | int) -> int:
    """Return the HTTP status with which the page refuses a request."""
    with pytest.raises(PageRefusedError) as raised:
        await person.ask(path, body, **query)
    return raised.value.status


@pytest.mark.parametrize(
    "name", ["", " ", "12", "=SUM(A1)", "--yes", "Ada\x1b[2J", "Ada\u202eeve", "A" * 41, "A\ud800"]
)
def test_a_name_that_could_mislead_the_organizer_is_refused(book: PeopleStore, name: str) -> None:
    with pytest.raises(HydraError, match="begins with a letter"):
        book.join(name, 1, PLACES)


def test_names_in_any_script_are_kept_and_cannot_be_taken_twice(book: PeopleStore) -> None:
    names = ["Adébáyọ̀ Ọlá", "علی\u200cرضا", "李", "ნინო"]
    assert [book.join(name, 1, PLACES).name for name in names] == names
    for copy in ("ADÉBÁYỌ̀  ỌLÁ ", "علیرضا"):
        with pytest.raises(HydraError, match="taken"):
            book.join(copy, 1, PLACES)
    assert book.named("3").name == "李"


@pytest.mark.parametrize("unseen", ["\u034f", "\ufe0f", "\U000e0100", "\u3164", "\u2800", " \u200d"], ids=ascii)
def test_an_invisible_character_makes_no_new_name(book: PeopleStore, unseen: str) -> None:
    """Eve's link would otherwise ask Ada "Are you Ada?", and the organizer would confirm a name that shows nothing."""
    book.join("Ada", 1, PLACES)
    with pytest.raises(HydraError, match="taken"):
        book.join(f"Ada{unseen}", 1, PLACES)
    with pytest.raises(HydraError, match="begins with a letter"):
        book.join(unseen, 1, PLACES)


def test_a_code_admits_a_set_number_and_a_removal_frees_no_place(book: PeopleStore) -> None:
    book.set_state([book.join("Eve", 1, 2), book.join("Ada", 1, 2)][:1], PersonState.REMOVED)
    with pytest.raises(HydraError, match="as many people as it can"):
        book.join("Eve again", 1, 2)
    assert book.join("Bo", 2, 1).invitation == 2


def test_no_secret_or_key_is_in_a_persons_representation(book: PeopleStore) -> None:
    person = book.join("Ada", 1, 1)
    assert person.secret not in repr(person) and repr(person.key) not in repr(person)


async def test_joining_takes_an_open_code_and_consent(page: Page, book: PeopleStore) -> None:
    outsider = await page.open(f"person={CODE}")
    for fields, status in [({"code": "0" * 32}, 403), ({"consent": False}, 400), ({"name": 7}, 400)]:
        application = {"code": CODE, "name": "Eve", "consent": True} | fields
        assert await refusal(outsider, "/people", json.dumps(application).encode()) == status
    assert await refusal(outsider, "/data/campaigns") == 401
    assert not book.everybody()


async def test_a_join_whose_answer_was_lost_can_be_repeated(page: Page, book: PeopleStore) -> None:
    outsider = await page.open(f"person={CODE}")

    def application(**fields: str) -> bytes:
        return json.dumps({"code": CODE, "name": "Ada", "consent": True, "attempt": "a" * 32} | fields).encode()

    ada = await outsider.ask("/people", application())
    assert await outsider.ask("/people", application(code="closed meanwhile")) == ada
    assert await refusal(outsider, "/people", application(attempt="b" * 32)) == 400
    assert (await outsider.ask("/people", application(name="Bo")))["secret"] != ada["secret"]
    book.replace_link(book.named("Ada"))
    assert await refusal(outsider, "/people", application()) == 400
    assert [each.name for each in book.everybody()] == ["Ada", "Bo"]


async def test_a_replaced_link_is_the_same_person_and_the_old_one_can_do_nothing(page: Page, book: PeopleStore) -> None:
    thief = await page.join("Ada")
    profile = await thief.ask("/people/me")
    stalled = [await page.begin_upload(thief) for _ in range(web_server.MAX_CALLER_REQUESTS)]

    ada = await page.open(f"person={book.replace_link(book.named('Ada')).secret}")
    assert await ada.ask("/people/me") == profile
    assert await refusal(thief, "/people/me") == 401
    await ada.ask("/data/submissions", UPLOAD, campaign=1)
    reader, writer = stalled[0]
    writer.write(UPLOAD[-1:])
    assert b" 401 " in await reader.readline()
    assert page.relayer.submit.call_count == 1


async def test_a_removed_person_can_only_withdraw(page: Page, book: PeopleStore) -> None:
    eve = await page.join("Eve")
    reader, writer = await page.begin_upload(eve)
    book.set_state([book.named("Eve")], PersonState.REMOVED)
    writer.write(UPLOAD[-1:])
    assert b" 403 " in await reader.readline()
    assert await refusal(eve, "/data/campaigns") == 403
    await eve.ask("/data/withdrawals", b"", campaign=1, commitment="0x" + "0" * 64)
    assert page.relayer.withdraw.called and not page.relayer.submit.called


async def test_nobody_lists_the_submissions_of_another_person(page: Page, book: PeopleStore) -> None:
    eve, _ = await page.join("Eve"), await page.join("Ada")
    await eve.ask(f"/data/accounts/{book.named('Ada').account}")
    assert page.relayer.relayer.client.history.find.call_args.kwargs["contributor"] == book.named("Eve").account


async def test_one_phone_does_not_block_the_uploads_of_its_class(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    """All phones have one address, and the page has room for fewer connections than the hostile one opens."""
    monkeypatch.setattr(web_server, "MAX_CONNECTIONS", 20)
    ada, eve, bo = [await page.join(name) for name in ("Ada", "Eve", "Bo")]
    reader, writer = await page.begin_upload(ada)
    for _ in range(25):
        await page.begin_upload(eve)
        page.stack.callback((await asyncio.open_connection("127.0.0.1", page.port))[1].close)
    async with asyncio.timeout(30):
        assert (await bo.ask("/data/submissions", UPLOAD, campaign=1))["id"]
        writer.write(UPLOAD[-1:])
        assert b" 200 " in await reader.readline()


async def test_many_names_of_one_phone_leave_places_for_requests(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web_server, "MAX_REQUESTS", 4)
    ada, *names_of_eve = [await page.join(name) for name in ("Ada", "Eve", "Eva", "Evi", "Evo")]
    for eve in names_of_eve:
        await page.begin_upload(eve)
    assert (await ada.ask("/data/submissions", UPLOAD, campaign=1))["id"]


async def test_a_ticket_from_a_proxys_log_is_no_link(page: Page, book: PeopleStore) -> None:
    """It could otherwise withdraw a submission, or be exchanged for a new ticket again and again."""
    ada = await page.join("Ada")
    book.set_state([book.named("Ada")], PersonState.CONFIRMED)
    for path in ("/people/tickets", f"/data/withdrawals?campaign=1&commitment=0x{'0' * 64}"):
        headers = {"Sec-WebSocket-Protocol": await ada.ask("/people/tickets", b""), "Upgrade": "websocket"}
        async with ada.http.post(ada.page + path, headers=headers) as response:
            assert response.status == 401
