"""A phone that is left on its charger: the page in real Chromium, against a gateway without a chain."""

import asyncio
import contextlib
import io
import re
import struct
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from PIL import Image
from playwright.async_api import Page, Route, WebSocketRoute, async_playwright, expect

from harness import scripted_browsers
from harness.scripted_browsers import JOB_ID, RATE, Served, SlowModel, served
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import GradientWork
from tests.support.browser import AXE, FLAGS, SCREENSHOTS, require_browser
from tests.support.browser_job import program, samples
from tests.support.home_link import HomeLink

pytestmark = pytest.mark.slow
TIMEOUT_MS = 45_000
LAN_ADDRESS = "192.0.2.1"  # mapped to loopback, but no secure context
DEVICE = """
window.battery = Object.assign(new EventTarget(), { charging: true });
window.locks = [];
if (isSecureContext) {
  navigator.getBattery = async () => battery;
  navigator.wakeLock.request = async () => {
    locks.push({ released: false, async release() { this.released = true; } });
    return locks.at(-1);
  };
}
"""
SET_CHARGING = "(charging) => Object.assign(battery, { charging }).dispatchEvent(new Event('chargingchange'))"
IS_AWAKE = "() => locks.some((lock) => !lock.released)"
USED_BYTES = "import('/static/traffic.js').then((traffic) => traffic.usage().bytes)"
BLOCKING_ENGINE = """
export async function loadEngine() {
  let calls = 0;
  return {
    gradient() {
      if (++calls === 1) return new Float32Array(1000);
      console.log("second assignment");
      for (;;);
    },
  };
}
"""
LARGE_ENGINE = """
export async function loadEngine(summary, base, onProgress) {
  const cached = 1e9;
  for (const fetched of [40e6, 80e6, 120e6]) onProgress(cached + fetched, fetched);
  return {};
}
"""


@dataclass
class Phone:
    """A tab whose `url` leads through `link` to whichever gateway is running."""

    page: Page
    link: HomeLink
    url: str
    folder: Path
    invitation: str = ""

    @contextlib.asynccontextmanager
    async def gateway(self, *, trains: bool = True) -> AsyncIterator[Served]:
        job = program(browsers=True, steps=10**6)
        model = SlowModel.of(job)
        stop = threading.Event()

        def train() -> None:
            while trains and not stop.is_set():
                gateway.gradient(0, model, samples())

        async with served(job, self.folder) as gateway:
            self.link.target = urlsplit(gateway.url).port or 0
            self.invitation = urlsplit(gateway.invite()).fragment
            training = asyncio.create_task(asyncio.to_thread(train))
            try:
                yield gateway
            finally:
                stop.set()
                await training

    async def tap(self, name: str) -> None:
        await self.page.get_by_role("button", name=name).tap()

    async def open_invitation(self) -> None:
        await self.page.goto(f"{self.url}#{self.invitation}")

    async def start(self) -> None:
        await self.open_invitation()
        await self.tap("Start computing")

    async def shows(self, selector: str, pattern: str) -> None:
        await expect(self.page.locator(selector)).to_contain_text(re.compile(pattern), timeout=TIMEOUT_MS)

    async def computes(self) -> None:
        """Wait for further paid results."""
        totals = self.page.locator("#compute-totals")
        await self.shows("#compute-totals", "samples computed")
        await expect(totals).not_to_have_text(await totals.inner_text(), timeout=TIMEOUT_MS)

    async def signer(self) -> str:
        await self.shows("#paid-to", "0x")
        return (await self.page.text_content("#paid-to") or "").lower()

    async def replace_engine(self, source: str) -> None:
        await self.page.context.route(
            "**/engine.js", lambda to: to.fulfill(body=source, content_type="text/javascript")
        )

    async def check_layout(self, name: str) -> None:
        await self.page.screenshot(path=SCREENSHOTS / f"page-{name}.png", full_page=True)
        await self.page.evaluate(AXE.read_text(encoding="utf-8"))
        assert (await self.page.evaluate("axe.run()"))["violations"] == []
        assert await self.page.evaluate("document.documentElement.scrollWidth") == 360


@pytest.fixture
async def phone(tmp_path: Path) -> AsyncIterator[Phone]:
    chromium = require_browser()
    link = HomeLink()
    errors: list[Exception] = []
    async with link.running() as port, async_playwright() as playwright:
        # With a profile, because a private window installs nothing.
        context = await playwright.chromium.launch_persistent_context(
            tmp_path / "profile",
            executable_path=chromium,
            args=[*FLAGS, "--no-proxy-server", f"--host-resolver-rules=MAP {LAN_ADDRESS} 127.0.0.1"],
            viewport={"width": 360, "height": 740},
            is_mobile=True,
            has_touch=True,
        )
        async with context:
            context.set_default_timeout(TIMEOUT_MS)
            context.on("weberror", lambda uncaught: errors.append(uncaught.error))
            await context.add_init_script(DEVICE)
            yield Phone(context.pages[0], link, f"http://127.0.0.1:{port}/", tmp_path)
    assert errors == []


async def test_one_tap_lasts_through_a_reload_a_restart_and_the_next_job(
    phone: Phone, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with phone.gateway():
        await phone.start()
        await phone.shows("#compute-account", r"Accepted work\d+ samplesEarned[\d.]+ HYDRA")
        await phone.check_layout("computing")
        await phone.page.reload()
        await phone.computes()
    await phone.shows("#compute-error", "cannot be reached")
    async with phone.gateway():
        await phone.computes()
    await phone.shows("#compute-status", "Reconnecting|No job")
    assert await phone.page.evaluate(IS_AWAKE)
    monkeypatch.setattr(scripted_browsers, "JOB_ID", JOB_ID + 1)
    async with phone.gateway():
        await phone.computes()
        await phone.tap("Stop computing")
        assert not await phone.page.evaluate(IS_AWAKE)
        await phone.page.reload()
        await expect(phone.page.get_by_role("button", name="Start computing")).to_be_visible(timeout=TIMEOUT_MS)


async def test_a_device_can_start_before_there_is_a_job(phone: Phone) -> None:
    await phone.page.route(re.compile(r"/compute/offer(\?|$)"), lambda to: to.fulfill(body="null"))
    async with phone.gateway(trains=False):
        await phone.start()
        await phone.shows("#compute-status", "No job is ready")
        await phone.page.unroute_all()
        await phone.shows("#compute-status", "Waiting for samples")


async def test_it_resumes_after_a_stalled_download_a_broken_one_and_a_silent_socket(phone: Phone) -> None:
    page = phone.page
    held = asyncio.Queue[Route]()
    await page.clock.install()
    await page.context.route("**/compute/files/*", held.put, times=2)
    async with phone.gateway(), asyncio.timeout(120):
        await phone.start()
        await held.get()
        await page.clock.fast_forward("02:00")
        await (await held.get()).abort()
        await phone.computes()

        phone.link.silence_websockets()
        async with page.expect_websocket() as reconnection:
            while not reconnection.is_done():  # a message that was already on its way restarts the wait
                await page.clock.fast_forward("00:30")
        await phone.computes()


async def test_it_works_and_keeps_the_screen_on_only_while_charging(phone: Phone) -> None:
    page = phone.page
    async with phone.gateway():
        async with page.expect_websocket() as connection:
            await phone.start()
        await phone.computes()
        await page.evaluate("locks.forEach((lock) => lock.release())")
        await page.wait_for_function(IS_AWAKE)
        async with (await connection.value).expect_event("close"):
            await page.evaluate(SET_CHARGING, arg=False)
        await phone.shows("#compute-status", "Paused on battery")
        assert not await page.evaluate(IS_AWAKE)
        await page.evaluate(SET_CHARGING, arg=True)
        await phone.computes()


async def test_it_is_installable_and_computes_behind_a_black_screen(phone: Phone) -> None:
    page = phone.page
    async with phone.gateway():
        await phone.start()
        devtools = await page.context.new_cdp_session(page)
        assert await devtools.send("Page.getInstallabilityErrors") == {"installabilityErrors": []}
        await phone.tap("Night screen")
        await expect(page.get_by_role("dialog")).to_be_visible(timeout=TIMEOUT_MS)
        screen = Image.open(io.BytesIO(await page.screenshot(animations="disabled")))
        assert screen.convert("RGB").getbbox() is None, "every pixel is black"
        await page.reload()
        await phone.computes()
        await phone.tap("Tap to return")
        await expect(page.get_by_role("dialog")).to_be_hidden()


async def test_over_plain_http_it_computes_and_says_what_it_cannot_do(phone: Phone) -> None:
    phone.url = phone.url.replace("127.0.0.1", LAN_ADDRESS)
    await phone.page.emulate_media(color_scheme="dark")
    async with phone.gateway():
        await phone.start()
        await phone.shows("#compute-account", "Accepted work")
        await phone.shows("#compute-awake", "cannot keep the screen on without HTTPS")
        await expect(phone.page.get_by_text("also computes on battery")).to_be_visible()
        await phone.check_layout("plain-http")


async def test_a_download_stops_at_the_saved_data_limit_until_the_next_day(phone: Phone) -> None:
    page = phone.page
    await page.clock.install()
    await phone.replace_engine(LARGE_ENGINE)
    async with phone.gateway():
        await phone.open_invitation()
        await page.get_by_label("Data limit").select_option(label="100 MB")
        await phone.tap("Start computing")
        await phone.shows("#compute-status", "Paused at your data limit")
        await page.context.unroute_all()
        await page.reload()
        await phone.shows("#compute-status", "Paused at your data limit")
        await phone.shows("#compute-usage", r"^120(\.\d)? MB")
        await page.clock.fast_forward("24:00:00")
        await phone.computes()


async def test_the_data_limit_bounds_what_the_link_carries(phone: Phone) -> None:
    allowance = 200_000
    async with phone.gateway():
        await phone.start()
        await phone.computes()
        limit = await phone.page.evaluate(USED_BYTES) + allowance
        before = phone.link.carried
        await phone.page.evaluate(f"import('/static/traffic.js').then((traffic) => traffic.setLimit({limit}))")
        await phone.shows("#compute-status", "Paused at your data limit")
        assert phone.link.carried - before == pytest.approx(allowance, rel=0.15)
        await phone.page.get_by_label("Data limit").select_option(label="No limit")
        await phone.computes()


async def test_a_result_is_sent_while_the_engine_blocks_and_a_rejection_is_final(phone: Phone) -> None:
    sockets = asyncio.Queue[WebSocketRoute]()
    received = asyncio.Queue[str | bytes]()
    await phone.replace_engine(BLOCKING_ENGINE)
    await phone.page.route_web_socket("**/compute/socket/*", sockets.put_nowait)
    async with phone.gateway(trains=False), asyncio.timeout(120):
        await phone.start()
        socket = await sockets.get()
        socket.on_message(received.put_nowait)
        socket.send("nonce")
        await received.get()
        socket.send("")  # a heartbeat, which gets no answer
        async with phone.page.expect_console_message(lambda message: message.text == "second assignment"):
            for number in (7, 8):
                socket.send(struct.pack("<III", number, 4, 0))
        assert (await received.get())[:4] == struct.pack("<I", 7)
        await socket.close(code=4000, reason="Go away.")
        await phone.shows("#compute-status", "Stopped. Go away.")
        await phone.shows("#compute-button", "Start computing")


async def test_it_says_so_if_only_the_socket_fails(phone: Phone) -> None:
    """The socket goes to a route that refuses it, as a proxy without WebSockets does."""
    await phone.page.add_init_script(
        """window.isBlocked = true;
        window.WebSocket = class extends WebSocket {
          constructor(url, protocols) { super(isBlocked ? url.replace("/socket/", "/none/") : url, protocols); }
        };"""
    )
    async with phone.gateway():
        await phone.start()
        await phone.shows("#compute-status", "This page works, but its connection for computing does not open")
        await phone.page.evaluate("window.isBlocked = false")
        await phone.computes()
    await phone.shows("#compute-error", "cannot be reached")
    await expect(phone.page.locator("#compute-status")).not_to_contain_text("This page works")


async def test_a_stranger_needs_an_invitation_which_a_tap_redeems_for_one_key(phone: Phone) -> None:
    page = phone.page
    async with phone.gateway(trains=False) as gateway:
        await page.goto(phone.url)
        await phone.shows("#compute-status", "Ask the gateway's operator for an invitation link")
        await expect(page.locator("#compute-button")).to_be_hidden()
        await phone.check_layout("stranger")

        await phone.open_invitation()
        await expect(page).to_have_url(phone.url)
        await page.reload()
        await expect(page.get_by_text("You have an invitation")).to_be_visible(timeout=TIMEOUT_MS)
        with gateway.ledger.transaction() as db:
            assert invitations.list_all(db)[0].state is invitations.InvitationState.UNUSED
        await phone.tap("Start computing")
        await phone.shows("#compute-status", "Waiting for samples")
        await phone.tap("Stop computing")

        await page.evaluate("localStorage.clear()")
        await page.reload()
        await phone.start()
        await phone.shows("#compute-status", "used in another browser")
        await expect(page.locator("#compute-button")).to_be_hidden()


async def test_a_visitor_sees_its_pay_from_certification_to_transfer(phone: Phone) -> None:
    async with phone.gateway(trains=False) as gateway:
        ledger = gateway.ledger
        await phone.open_invitation()
        signer = await phone.signer()
        await phone.tap("Start computing")
        await phone.shows("#compute-status", "Waiting for samples")

        wage = ledger.payrolls()[JOB_ID].terms.wage(1000)
        ledger.record(JOB_ID, 0, GradientWork({signer: 1000}))
        ledger.certify(JOB_ID, {0: 1000})
        await phone.shows("#compute-account", f"Due when the job ends{wage / 1e18:g} HYDRA")
        ledger.close_job(JOB_ID, 1, 1000 * RATE)
        await phone.shows("#compute-account", f"Being sent{wage / 1e18:g} HYDRA")
        assert [(each.signer, each.wei) for each in ledger.payments()] == [(signer, wage)]
        await phone.check_layout("paid")


async def test_a_visitor_sends_its_pay_to_a_payout_address_and_back(phone: Phone) -> None:
    async with phone.gateway() as gateway:
        await phone.start()
        signer = await phone.signer()
        await phone.page.get_by_text("Where your pay goes").tap()
        for payout in ("0x" + "1" * 40, ""):
            await phone.computes()
            await phone.page.get_by_label("Payout address").fill(payout)
            async with phone.page.expect_websocket() as reconnection:
                await phone.tap("Send my pay for computing there")
            await phone.shows("#computing-paid-to", payout or await phone.page.inner_text("#key-address"))
            await (await reconnection.value).wait_for_event("framesent", lambda frame: isinstance(frame, bytes))
            assert gateway.ledger.recipient(signer) == (payout or signer)
