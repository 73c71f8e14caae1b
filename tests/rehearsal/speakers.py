"""The people of a speech campaign, each with a phone of their own.

    speakers CHROMIUM record CLASS_LINK             each person joins, reads some sentences aloud, and submits them
    speakers CHROMIUM listen MISREAD OWN_LINK ...   each person checks the recordings of the others

The voices are synthesized. The first speaker says other words in place of one sentence. A program cannot hear that,
so the listeners are told which sentence was MISREAD.
"""

import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from playwright.sync_api import Browser, BrowserContext, Page, expect, sync_playwright

from harness import voices
from harness.microphone import Microphone
from harness.phone_page import TIMEOUT_MS, hear_next_clip, join_page, new_phone, open_page, shows, vote
from harness.processes import emit
from tests.rehearsal.phone import account_of

VOICES = {"Amani": "m1", "Baraka": "m3", "Chausiku": "f2"}
CLIPS_EACH = 3
OTHER_WORDS = "Mvua inanyesha."


def open_phone(browser: Browser) -> BrowserContext:
    return new_phone(browser, permissions=["microphone"], ignore_https_errors=True)  # the proxy has its own authority


def next_unread_sentence(page: Page, read: Sequence[str]) -> str:
    """Skip what somebody else has read, so that a sentence identifies its recording."""
    prompt = page.locator("#prompt .cell")
    while (sentence := prompt.inner_text()) in read:
        page.get_by_role("button", name="Skip").tap()
        expect(prompt).not_to_have_text(sentence)
    return sentence


def record(browser: Browser, microphone: Microphone, link: str) -> None:
    """Once all have `joined`, the host may be away at any time."""
    pages = [join_page(open_phone(browser), link, name) for name in VOICES]
    for page in pages:
        page.locator("#prompt .cell").wait_for()
    emit(event="joined")

    random = np.random.default_rng(0)
    read: list[str] = []
    for page, voice in zip(pages, VOICES.values(), strict=True):
        for count in range(1, CLIPS_EACH + 1):
            sentence = next_unread_sentence(page, read)
            microphone.record(page, voices.say(sentence if read else OTHER_WORDS, "sw", voice, random))
            page.get_by_role("button", name="Add", exact=True).tap()
            shows(page, "#count", f"{count} added")
            read.append(sentence)
        page.locator("#consent").check()
        page.locator("#submit").tap()
    for page in pages:
        page.locator("#submitted", has_text="The organizer has it").wait_for(timeout=0)
    emit(event="recorded", misread=read[0], correct=read[1:], accounts=list(map(account_of, pages)))


def listen(browser: Browser, misread: str, links: Sequence[str]) -> None:
    for name, link in zip(VOICES, links, strict=True):
        page = open_page(open_phone(browser), link)
        page.get_by_role("button", name=f"Yes, I am {name}").tap()
        for _ in range(CLIPS_EACH * (len(VOICES) - 1)):
            vote(page, "The words differ" if hear_next_clip(page) == misread else "It is right")
        shows(page, "#listen-status", "No recording needs your ear")


if __name__ == "__main__":
    _, chromium, action, *arguments = sys.argv
    expect.set_options(timeout=TIMEOUT_MS)
    fake_microphone = Microphone(Path("microphone.wav").absolute())
    flags = ["--disable-gpu", *fake_microphone.flags]
    with sync_playwright() as playwright:
        shared_browser = playwright.chromium.launch(executable_path=chromium, args=flags)
        if action == "record":
            record(shared_browser, fake_microphone, *arguments)
        else:
            listen(shared_browser, arguments[0], arguments[1:])
