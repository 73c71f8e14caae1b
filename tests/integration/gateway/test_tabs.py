"""On a host's page, only confirmed people compute, and all of a person's tabs share one account."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from harness.scripted_browsers import JOB_ID, RATE, ScriptedBrowser, Served, SlowModel, served
from harness.scripted_person import PageRefusedError, ScriptedPerson
from hydra_node import Computer, ComputerState
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import FlatModel, Gradient
from hydra_node.events import Joined, Notice, Topic
from hydra_node.gateway.compute import routes, tabs
from hydra_node.gateway.pay.ledger import GatewayAccount
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.gateway.protocol import result_digest
from hydra_node.p2p.tasks import in_background
from tests.support.browser_job import program, samples

DATA = samples(30)
PROGRAM = program(browsers=True, steps=10**6)


class FaultyModel(FlatModel):
    def micro_gradient(self, batch: MicroBatch) -> Gradient:
        result = super().micro_gradient(batch)
        return result._replace(vector=2 * result.vector)


@dataclass
class Scene:
    gateway: Served
    book: PeopleStore
    http: aiohttp.ClientSession
    model: FlatModel
    opened_tabs: int = 0

    def join(self, name: str, state: PersonState = PersonState.CONFIRMED) -> Person:
        person = self.book.join(name, invitation=1, places=100)
        self.book.set_state([person], state)
        return person

    async def ask(self, person: Person | None, path: str, body: bytes | None = None) -> Any:
        return await ScriptedPerson(self.http, self.gateway.url, person.secret if person else "").ask(path, body)

    async def status(self, person: Person | None, path: str) -> int:
        headers = {"Authorization": f"Bearer {person.secret}"} if person else {}
        async with self.http.get(self.gateway.url + path, headers=headers) as response:
            return response.status

    async def connect(self, ticket: str, kind: type[FlatModel] = FlatModel) -> tuple[ScriptedBrowser, Any]:
        """Open a socket with a new key. All come from one address."""
        self.opened_tabs += 1
        tab = ScriptedBrowser(self.opened_tabs, kind.of(PROGRAM))
        return tab, await tab.connect(self.http, self.gateway.url, ticket=ticket)

    @contextlib.asynccontextmanager
    async def lending(self, person: Person, kind: type[FlatModel] = FlatModel) -> AsyncIterator[Any]:
        """Let a tab of this person work, and yield its socket."""
        tab, socket = await self.connect(await self.ask(person, "/people/tickets", b""), kind)
        async with in_background(tab.work(socket)):
            yield socket

    async def train_until(self, done: Callable[[], object]) -> None:
        async with asyncio.timeout(120):
            while not done():
                found = await asyncio.to_thread(self.gateway.gradient, 0, self.model, DATA)
                assert result_digest(found) == result_digest(FlatModel.of(PROGRAM).gradient(DATA))

    def account(self, person: Person) -> GatewayAccount:
        return self.gateway.ledger.statement(person.account.lower()).account


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    with PeopleStore.opened(tmp_path / "people.sqlite") as book:
        async with served(PROGRAM, tmp_path, book) as gateway, aiohttp.ClientSession() as http:
            yield Scene(gateway, book, http, SlowModel.of(PROGRAM))


async def test_the_tabs_of_one_person_are_credited_to_that_person_in_full(scene: Scene) -> None:
    ann, ben = scene.join("Ann"), scene.join("Ben")
    async with scene.lending(ann) as first, scene.lending(ann) as second:
        await scene.train_until(lambda: scene.account(ann).samples > len(DATA))
        assert not first.closed and not second.closed
    ledger = scene.gateway.ledger
    delegated = ledger.payrolls()[JOB_ID].delegated
    ledger.close_job(JOB_ID, 1, 10**6 * RATE)

    assert [(each.signer, each.wei) for each in ledger.payments()] == [(ann.account.lower(), delegated * RATE)]
    anns_account = f"/compute/accounts/{ann.account.lower()}"
    assert (await scene.ask(ann, anns_account))["samples"] == delegated
    assert (await scene.ask(ben, anns_account))["samples"] == 0, "nobody sees another's account"


async def test_only_a_confirmed_person_gets_the_files_and_the_socket(scene: Scene) -> None:
    ann = scene.join("Ann")
    waiting, removed = scene.join("Ben", PersonState.UNCONFIRMED), scene.join("Eve", PersonState.REMOVED)
    file = "/compute/files/" + (await scene.ask(ann, "/compute/offer"))["summary"]["contents"][0]["name"]

    assert await scene.status(ann, file) == 200
    for path in (file, f"/compute/socket/{JOB_ID}"):
        assert [await scene.status(each, path) for each in (None, waiting, removed)] == [401, 403, 403]
    with pytest.raises(PageRefusedError, match="organizer has to confirm you"):
        await scene.ask(waiting, "/people/tickets", b"")
    assert not (await scene.ask(waiting, "/compute/accounts/me"))["invited"]


async def test_a_ticket_opens_one_socket_and_dies_with_its_link(scene: Scene) -> None:
    ann = scene.join("Ann")
    used, outdated = [await scene.ask(ann, "/people/tickets", b"") for _ in range(2)]
    await scene.connect(used)
    for ticket in (used, "", "0" * 32, ann.secret):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
            await scene.connect(ticket)

    scene.book.replace_link(ann)
    with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
        await scene.connect(outdated)


async def test_limits_count_people_and_not_their_address(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MAX_PER_PERSON", 1)
    people = [scene.join(name) for name in ("Ann", "Ben", "Cy")]
    sockets = [await scene.connect(await scene.ask(each, "/people/tickets", b"")) for each in people]

    with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
        await scene.connect(await scene.ask(people[0], "/people/tickets", b""))
    assert not any(socket.closed for _, socket in sockets)


async def test_one_person_cannot_take_all_sockets(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "MAX_BROWSERS", 12)  # as with a large model
    eve, ann = scene.join("Eve"), scene.join("Ann")
    sockets = []
    with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
        for _ in range(routes.MAX_BROWSERS):
            sockets.append(await scene.connect(await scene.ask(eve, "/people/tickets", b"")))
    await scene.connect(await scene.ask(ann, "/people/tickets", b""))


@pytest.mark.parametrize("is_removed", [True, False])
async def test_a_removal_or_a_new_link_ends_the_work_at_once(scene: Scene, is_removed: bool) -> None:
    ann = scene.join("Ann")
    async with scene.lending(ann) as socket:
        await scene.train_until(lambda: scene.account(ann).samples)
        credited = scene.account(ann).samples
        if is_removed:
            scene.book.set_state([ann], PersonState.REMOVED)
        else:
            scene.book.replace_link(ann)
        await scene.train_until(lambda: socket.closed)

    assert socket.close_code == routes.REJECTED
    assert scene.account(ann).samples == credited


async def test_a_faulty_tab_bars_its_person_before_it_spoils_a_step(scene: Scene) -> None:
    ann, eve = scene.join("Ann"), scene.join("Eve")
    async with scene.lending(ann), scene.lending(eve) as honest, scene.lending(eve, FaultyModel) as faulty:
        await scene.train_until(lambda: faulty.closed and honest.closed)
        before = scene.account(ann).samples
        await scene.train_until(lambda: scene.account(ann).samples > before)

    assert scene.account(eve).is_banned and not scene.account(ann).is_banned
    with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):  # neither a new key nor a new link helps
        await scene.connect(await scene.ask(scene.book.replace_link(eve), "/people/tickets", b""))


async def test_the_page_trains_only_while_a_confirmed_person_is_ready(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    lent = scene.gateway.tabs
    assert lent is not None
    ann, waiting = scene.join("Ann"), scene.join("Ben", PersonState.UNCONFIRMED)
    await scene.ask(ann, "/compute/offer")
    await scene.ask(waiting, "/compute/offer?cores=4")
    await scene.ask(ann, "/compute/offer?cores=many")
    assert lent.pause_reason() and not lent.describe()
    await scene.ask(ann, "/compute/offer?cores=99999&pause=" + 500 * "x")
    assert lent.pause_reason() and lent.describe() == [Computer("Ann", True, ComputerState.PAUSED, 160 * "x", 1024)]

    await scene.ask(ann, "/compute/offer?cores=4")
    assert not lent.pause_reason() and lent.describe() == [Computer("Ann", True, ComputerState.READY, "", 4)]
    monkeypatch.setattr(tabs, "READY_SECONDS", 0.0)
    assert lent.pause_reason()


async def test_tabs_are_told_of_a_failure_until_the_page_takes_a_job(scene: Scene) -> None:
    lent = scene.gateway.tabs
    assert lent is not None
    report = lent.observing(lambda _event: None)
    report(Notice("skipping job 1: /home/organizer is full", Topic.PASSED_OVER))
    assert lent.trouble == tabs.CANNOT_TRAIN
    report(Joined("", steps=1, rate_wei=1))
    assert not lent.trouble
