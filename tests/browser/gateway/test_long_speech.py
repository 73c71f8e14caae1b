"""What a person says is kept when the time is up, a call comes in, or the page is loaded again."""

import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from playwright.sync_api import Browser, BrowserContext, Page, expect

from harness.microphone import HAS_PLAYED, WATCH, Microphone
from harness.phone_page import shows
from hydra_node.datasets import audio
from hydra_node.gateway.people import dictation
from tests.support.gateway import check_layout, phone_browser
from tests.support.recordings import tone
from tests.support.small_host import SmallHost

pytestmark = pytest.mark.slow
RECORD = "#dictation-field button"
DICTATION = re.compile(r"/dictation\?")
# A model that answers with the lines of a file in turn, in which it fills in the seconds that it has heard.
MODEL = """
import json, pathlib, struct, sys
for line in pathlib.Path(sys.argv[1], "answers").read_text().splitlines():
    clip = sys.stdin.buffer.read(*struct.unpack("<I", sys.stdin.buffer.read(4)))
    print(json.dumps(line.format(len(clip) // 32_000)), flush=True)
"""
MOUNT_SHORT_FIELD = """async () => {
  const { audioField } = await import("/static/data/recorder.js");
  window.short = audioField({ shape: [16000] }, null, async () => {}, "dictation-status");
  document.getElementById("dictation-field").replaceChildren(short.element);
}"""


@pytest.fixture(scope="module")
def microphone(tmp_path_factory: pytest.TempPathFactory) -> Microphone:
    return Microphone(tmp_path_factory.mktemp("microphone") / "microphone.wav")


@pytest.fixture(scope="module")
def browser(microphone: Microphone) -> Iterator[Browser]:
    with phone_browser(*microphone.flags) as running:
        yield running


@pytest.fixture
def page(small_host: SmallHost, small_phone: BrowserContext, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Page:
    monkeypatch.setattr(dictation, "_WORKER", ("-c", MODEL))
    small_host.models.append(tmp_path / "model")
    answer_with(small_host, "heard {} s")
    small_phone.clock.install()
    return small_host.open_as(small_phone, "Ada")


def answer_with(host: SmallHost, *lines: str) -> None:
    host.models[0].mkdir(exist_ok=True)
    (host.models[0] / "answers").write_text("\n".join(lines))


def speak_without_stopping(page: Page, microphone: Microphone) -> None:
    microphone.file.write_bytes(audio.encode(np.tile(tone(440, 1), 29)))
    page.evaluate(WATCH)
    page.locator(RECORD).first.tap()
    page.locator(".recording").wait_for()
    page.wait_for_function(HAS_PLAYED, arg=2500, polling=100)


def test_speech_is_timed_and_is_kept_when_the_time_is_up(page: Page, microphone: Microphone) -> None:
    speak_without_stopping(page, microphone)
    expect(page.get_by_role("timer")).to_have_text(re.compile(r"^\d+ of 30 seconds$"))
    page.clock.fast_forward(35_000)
    expect(page.locator("#dictated")).to_have_value(re.compile(r"heard [1-9]\d? s"))
    shows(page, "#dictation-status", "The time is up. What you said until then is kept.")
    expect(page.get_by_role("timer", include_hidden=True)).to_be_empty()


def test_speech_outlasts_a_call_a_lost_connection_and_a_reload(page: Page, microphone: Microphone) -> None:
    page.route(DICTATION, lambda route: route.abort(), times=1)
    speak_without_stopping(page, microphone)
    page.evaluate("microphone.dispatchEvent(new Event('mute'))")
    shows(page, "#dictation-status", "cannot be reached")
    page.reload()
    page.get_by_role("button", name="Try again").tap()
    text = page.locator("#dictated")
    expect(text).to_have_value(re.compile(r"heard [1-9]\d? s"))
    expect(page.get_by_role("button", name="Try again")).to_be_hidden()

    text.fill("mended")
    page.reload()
    page.get_by_role("button", name="Clear").tap()
    expect(text).to_have_value("")
    page.get_by_role("button", name="Undo").tap()
    expect(text).to_have_value("mended")
    page.locator(RECORD).first.wait_for()
    expect(page.get_by_role("button", name="Try again")).to_be_hidden()


def test_a_sentence_that_is_too_long_can_be_heard_but_is_not_cut(page: Page, microphone: Microphone) -> None:
    page.locator(RECORD).first.wait_for()
    page.evaluate(MOUNT_SHORT_FIELD)
    speak_without_stopping(page, microphone)
    page.clock.fast_forward(6000)
    shows(page, "#dictation-field", "can last up to 1 seconds")
    expect(page.locator("#dictation-field .play")).to_be_visible()
    assert "can last up to" in page.evaluate("() => { try { short.read(); } catch (error) { return error.message; } }")


def test_a_models_remarks_are_not_taken_for_words(page: Page, small_host: SmallHost, microphone: Microphone) -> None:
    answer_with(small_host, "[BLANK_AUDIO]", "(wind blowing)", "good (and short) [Music] day")
    for _ in range(2):
        with page.expect_response(DICTATION):
            microphone.record(page, tone(440), RECORD)
        shows(page, "#dictation-status", "The model has heard no words.")
    microphone.record(page, tone(440), RECORD)
    expect(page.locator("#dictated")).to_have_value("good (and short) day")
    check_layout(page, "dictated")
