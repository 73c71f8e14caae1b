"""People give recordings from an old phone, from a messenger's browser, and through a proxy that limits uploads."""

import contextlib
import io
import json
import os
import shutil
import socket
import subprocess
import wave
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from playwright.sync_api import Browser, BrowserContext, Page, Route, expect

from harness.microphone import Microphone
from harness.phone_page import hear_next_clip, new_phone, open_page, shows, submit, vote
from hydra_node import Campaign
from hydra_node.datasets import audio
from hydra_node.devnet.chains import free_port
from hydra_node.system import supervisor
from tests.browser.gateway.test_people import (
    ARRIVED,
    SENTENCES,
    commits_of,
    on_lan,
    open_campaign,
    pitch,
    start,
    withdraw,
)
from tests.browser.gateway.test_people import browser as browser  # noqa: PLC0414
from tests.browser.gateway.test_people import microphone as microphone  # noqa: PLC0414
from tests.browser.gateway.test_people import phone as phone  # noqa: PLC0414
from tests.support.gateway import check_layout
from tests.support.hosting import Hosted, hosted
from tests.support.paths import ROOT
from tests.support.recordings import tone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
  access_log access.log;
  client_body_temp_path body; proxy_temp_path proxy;
  fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
  server {{
    listen 127.0.0.1:{port}; {settings}
    location / {{ proxy_pass http://127.0.0.1:{page_port}; proxy_set_header Host $http_host; }}
  }}
}}
"""
REFUSE_THE_MICROPHONE = """
const refusal = new DOMException("Permission denied", "NotAllowedError");
if (navigator.mediaDevices) navigator.mediaDevices.getUserMedia = () => Promise.reject(refusal);
"""
STORED_CLIP = """
import("/static/data/unsent.js").then(({ all }) => [...[...all[0].cells.values()].find((each) => each?.buffer)])
"""


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


@pytest.fixture(scope="module", autouse=True)
def campaign(host: Hosted, tmp_path_factory: pytest.TempPathFactory) -> Campaign:
    return open_campaign(host, tmp_path_factory.mktemp("campaign"), SENTENCES, languages=("sw",))


def age(phone: BrowserContext, *, has_recorder: bool = True) -> None:
    """Take from a phone's pages all that iOS 14.0 or Chrome 80 lacks."""
    absent = subprocess.check_output(["node", ROOT / "scripts" / "old_browsers.js", "--absent"])
    script = Path(__file__).with_name("old_phone.js").read_text(encoding="utf-8").strip().removesuffix(";")
    phone.add_init_script(f"({script})({json.dumps({'absent': json.loads(absent), 'hasRecorder': has_recorder})})")


def pick(page: Page, clip: audio.Clip) -> None:
    file = {"name": "a", "mimeType": "audio/wav", "buffer": audio.encode(clip)}
    page.get_by_label("Pick a recording").set_input_files(file)


def add(page: Page, count: int) -> None:
    page.locator("#fields .play").wait_for()
    page.locator("#add").tap()
    shows(page, "#count", f"{count} added")
    expect(page.locator("#fields .play")).to_have_count(0)


def stored_clip(page: Page) -> audio.Clip:
    return np.array(page.evaluate(STORED_CLIP), np.int16)


@pytest.mark.parametrize("has_recorder", [True, False])
def test_an_old_phone_joins_records_sends_and_withdraws(
    host: Hosted, phone: BrowserContext, microphone: Microphone, has_recorder: bool
) -> None:
    age(phone, has_recorder=has_recorder)
    page = start(phone, host.page_link(), f"Ada {has_recorder}")
    assert page.evaluate("[AbortSignal.timeout, [].at, globalThis.OfflineAudioContext]") == [None] * 3
    microphone.record(page, tone(440, 1))
    add(page, 1)
    assert pitch(audio.encode(stored_clip(page))) == 440
    shows(page, "#compute-status", "too old to compute")
    expect(page.locator("#compute-button")).to_be_hidden()
    submit(page)
    shows(page, "#submitted", ARRIVED)
    assert commits_of(host, page, 1) == [1]
    withdraw(page)


def test_an_old_phone_listens(host: Hosted, phone: BrowserContext, browser: Browser) -> None:
    speaker = start(new_phone(browser), on_lan(host.page_link()), "Bola")
    pick(speaker, tone(500, 2))
    add(speaker, 1)
    submit(speaker)
    age(phone)
    page = start(phone, host.page_link(), "Chidi")
    host.network.confirm_people("Chidi")
    assert hear_next_clip(page) in SENTENCES
    with page.expect_response(lambda each: "keep" in (each.request.post_data or "")) as voted:
        vote(page, "It is right")
    assert voted.value.ok


def test_an_old_phone_resamples_without_echoes_of_high_tones(host: Hosted, phone: BrowserContext) -> None:
    age(phone)
    page = start(phone, on_lan(host.page_link()), "Dayo")
    seconds = np.arange(48_000) / 48_000
    sound = sum(8000 * np.sin(2 * np.pi * hertz * seconds) for hertz in (1000, 6000, 11_000))
    file = io.BytesIO()
    with wave.open(file, "wb") as writer:
        writer.setparams((1, 2, 48_000, 0, "NONE", ""))
        writer.writeframes(sound.astype("<i2").tobytes())
    picked = {"name": "a", "mimeType": "audio/wav", "buffer": file.getvalue()}
    page.get_by_label("Pick a recording").set_input_files(picked)
    add(page, 1)
    amplitudes = np.abs(np.fft.rfft(stored_clip(page))) / (audio.SAMPLE_RATE / 2)
    assert amplitudes[[1000, 6000, 5000]] == pytest.approx([8000, 8000, 0], abs=40)  # 11 kHz would return as 5 kHz


def test_a_browser_that_cannot_parse_the_page_is_told_so_in_its_language(host: Hosted, phone: BrowserContext) -> None:
    page = open_page(phone, on_lan(host.page_link()))
    expect(page.locator("#join")).to_be_visible()
    expect(page.locator("#too-old")).to_be_hidden()
    english = page.locator("#too-old").text_content()

    older = new_phone(phone.browser)
    words = json.dumps({"words": {english: "Kivinjari hiki ni cha zamani."}})
    for name, source in (("words", "newer ?! syntax"), ("translation", f"export default {words};")):
        older.route(f"**/static/{name}.js", partial(serve_script, source))
    page = open_page(older, on_lan(host.page_link()))
    expect(page.get_by_role("alert")).to_have_text("Kivinjari hiki ni cha zamani.")
    expect(page.locator("main")).to_be_hidden()


def serve_script(source: str, route: Route, _request: object = None) -> None:
    route.fulfill(body=source, content_type="text/javascript")


def test_a_messenger_that_refuses_the_microphone_leaves_two_ways(host: Hosted, phone: BrowserContext) -> None:
    phone.add_init_script(REFUSE_THE_MICROPHONE)
    page = start(phone, host.page_link(), "Efe")
    expect(page.get_by_text("Pick a recording")).to_be_hidden()
    page.get_by_role("button", name="Record", exact=True).tap()
    shows(page, "#fields", "copy your personal link below, and paste it into Chrome or Safari")
    check_layout(page, "people-messenger")
    for count in (1, 2):
        expect(page.get_by_text("Pick a recording")).to_be_visible()
        pick(page, tone(300 * count, 1))
        add(page, count)
    submit(page)
    shows(page, "#submitted", ARRIVED)


@contextlib.contextmanager
def nginx(folder: Path, page_port: int, settings: str) -> Iterator[int]:
    """Run nginx in front of a host's page, and yield its port, or skip the test."""
    program = shutil.which("nginx", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
    if program is None:
        pytest.skip("nginx is not installed; on Debian: sudo apt-get install -y nginx-light")
    port = free_port()
    (folder / "nginx.conf").write_text(NGINX.format(port=port, page_port=page_port, settings=settings))

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [program, "-e", "stderr", "-p", str(folder), "-c", "nginx.conf"]
    proxy = supervisor.start("nginx", command, folder / "nginx.log")
    try:
        proxy.wait_until_ready(listens, 60)
        yield port
    finally:
        proxy.stop()


@pytest.mark.parametrize("settings", ["", "client_max_body_size 100k;"], ids=["default", "less than one item"])
def test_recordings_pass_the_limit_of_nginx_as_one_submission(
    host: Hosted, phone: BrowserContext, tmp_path: Path, settings: str
) -> None:
    page_port = host.folder.options().page_port
    clips = [tone(hertz + len(settings), 5) for hertz in range(600, 1300, 100)]
    assert sum(each.nbytes for each in clips) > 2**20
    with nginx(tmp_path, page_port, settings) as port:
        page = start(phone, on_lan(host.page_link()).replace(f":{page_port}/", f":{port}/"), f"Fola {len(settings)}")
        for count, clip in enumerate(clips, 1):
            pick(page, clip)
            add(page, count)
        submit(page)
        shows(page, "#submitted", ARRIVED)
        shows(page, "#unsent-count", "Nothing waits")
    assert commits_of(host, page, len(clips)) == [len(clips)]
    assert ('" 413 ' in (tmp_path / "access.log").read_text()) == bool(settings)
