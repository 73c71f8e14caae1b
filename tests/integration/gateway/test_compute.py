"""The compute protocol over real sockets: authentication, limits and pay."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest

from harness.scripted_browsers import GATEWAY, JOB_ID, RATE, ScriptedBrowser, Served, SlowModel, served
from harness.virtual_phones import invite
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.gateway.compute import routes
from hydra_node.gateway.compute.pool import NOT_INVITED
from hydra_node.gateway.protocol import greeting_text, result_digest, session_text
from hydra_node.p2p.tasks import in_background
from tests.support.browser_job import program, samples

DATA = samples(18)


def job_program() -> Program:
    return program(browsers=True, steps=10**6)


@dataclass
class Scene:
    gateway: Served
    http: aiohttp.ClientSession
    model: FlatModel

    def invited(self, number: int = 1) -> ScriptedBrowser:
        phone = browser(number)
        invite(self.gateway.ledger, phone.address)
        return phone

    async def train_until(self, done: Callable[[], object]) -> None:
        async with asyncio.timeout(60):
            while not done():
                found = await asyncio.to_thread(self.gateway.gradient, 0, self.model, DATA)
                assert result_digest(found) == result_digest(self.model.gradient(DATA))


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    async with served(job_program(), tmp_path) as gateway, aiohttp.ClientSession() as http:
        yield Scene(gateway, http, SlowModel.of(job_program()))


def browser(number: int = 1) -> ScriptedBrowser:
    return ScriptedBrowser(number, FlatModel.of(job_program()))


async def test_an_invited_browser_is_paid(scene: Scene) -> None:
    phone, ledger, at = scene.invited(), scene.gateway.ledger, (scene.http, scene.gateway.url)
    async with in_background(phone.work(await phone.connect(*at))):
        await scene.train_until(lambda: ledger.payrolls()[JOB_ID].delegated)
    ledger.close_job(JOB_ID, 1, 1000 * RATE)

    account = await phone.account(*at)
    wage = account["samples"] * RATE * 9 // 10
    assert int(account["sending_wei"]) == wage > 0
    assert (await browser(2).account(*at))["sending_wei"] == "0"


async def test_nobody_but_a_browser_names_its_payout_address(scene: Scene) -> None:
    phone, wanted, other = scene.invited(), "0x" + "a" * 40, "0x" + "b" * 40
    for signed, sent, is_replayed in [(None, other, False), (wanted, other, False), (other, other, True)]:
        socket = await scene.http.ws_connect(f"{scene.gateway.url}/compute/socket/{JOB_ID}")
        nonce = await socket.receive_str()
        session = session_text(GATEWAY.address, JOB_ID, "0" * 32 if is_replayed else nonce, phone.address)
        signature = phone.wallet.sign_message(greeting_text(session, signed))
        await socket.send_json({"address": phone.address, "signature": f"0x{signature.hex()}", "payout": sent})
        assert (await socket.receive(10)).data == routes.REJECTED
    assert scene.gateway.ledger.recipient(phone.address) == phone.address


async def test_a_stranger_is_told_to_ask_for_an_invitation(scene: Scene) -> None:
    socket = await browser().connect(scene.http, scene.gateway.url)
    answer = await socket.receive(10)
    assert (answer.data, answer.extra) == (routes.REJECTED, NOT_INVITED)


async def test_a_browser_that_misses_its_deadline_is_disconnected(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "DEADLINE_SECONDS", 0.0)
    phone = scene.invited()
    socket = await phone.connect(scene.http, scene.gateway.url)

    async def answer_only_trials() -> str:
        while (message := await socket.receive()).type is not aiohttp.WSMsgType.CLOSE:
            if message.data[4:8] == bytes(4):
                await socket.send_bytes(phone.answer(message.data))
        return str(message.extra)

    await scene.train_until((answering := asyncio.create_task(answer_only_trials())).done)
    assert await answering == "The connection is too slow."


@pytest.mark.parametrize(
    "spoil",
    [
        lambda result: result[:-1] + bytes([result[-1] ^ 1]),
        lambda result: b"\xff" + result[1:],
        lambda result: result[:4] + b"\xff" * 4 + result[8:],
        lambda result: result[:-4],
        lambda result: result + bytes(1 << 16),
    ],
    ids=["unsigned", "another assignment", "timed as NaN", "short", "long"],
)
async def test_an_invalid_result_ends_the_connection_unpaid(scene: Scene, spoil: Callable[[bytes], bytes]) -> None:
    phone = scene.invited()
    socket = await phone.connect(scene.http, scene.gateway.url)
    await scene.train_until((assignment := asyncio.create_task(socket.receive_bytes())).done)
    await socket.send_bytes(spoil(phone.answer(await assignment)))
    await socket.receive(10)
    await asyncio.to_thread(scene.gateway.gradient, 0, scene.model, DATA)
    assert socket.closed and (await phone.account(scene.http, scene.gateway.url))["samples"] == 0


@pytest.mark.parametrize("greeting", ["", "[" * 500, '{"address": "0x1", "signature": ""}', None])
async def test_a_connection_without_a_valid_greeting_is_closed(
    scene: Scene, greeting: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "HELLO_SECONDS", 0.2)
    socket = await scene.http.ws_connect(f"{scene.gateway.url}/compute/socket/1")
    await socket.receive_str()
    if greeting is not None:
        await socket.send_str(greeting)
    assert (await socket.receive(10)).type is aiohttp.WSMsgType.CLOSE


async def test_a_flood_of_strangers_displaces_no_invited_device_and_keeps_none_out(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "MAX_BROWSERS", 4)
    first = await scene.invited(1).connect(scene.http, scene.gateway.url, subnet=1)
    await scene.train_until(asyncio.create_task(first.receive_bytes()).done)
    url, headers = f"{scene.gateway.url}/compute/socket/{JOB_ID}", {"X-Forwarded-For": "11.0.1.1"}
    flood = [await scene.http.ws_connect(url, headers=headers) for _ in range(3)]
    with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
        await scene.http.ws_connect(url, headers=headers)
    await flood[0].receive_str()
    second = await scene.invited(2).connect(scene.http, scene.gateway.url, subnet=2)
    assert (await flood[0].receive(10)).extra == "The gateway is full."
    await scene.train_until((assignment := asyncio.create_task(second.receive_bytes())).done)
    assert await assignment


async def test_greetings_that_wait_for_the_disk_leave_threads_for_the_trainer(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    written = threading.Event()
    monkeypatch.setattr(scene.gateway.ledger, "invited", lambda _: written.wait())
    try:
        flood = [await browser(number).connect(scene.http, scene.gateway.url) for number in range(5)]
        assert await asyncio.wait_for(asyncio.to_thread(len, flood), 10)
    finally:
        written.set()
