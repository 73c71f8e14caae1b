"""What a person does on the page for phones, in a Chromium that has a phone's screen."""

from typing import Any

from playwright.sync_api import Browser, BrowserContext, Page, expect

TIMEOUT_MS = 120_000


def new_phone(browser: Browser, **options: Any) -> BrowserContext:
    """Return a fresh profile with a touch screen that is 360 pixels wide."""
    phone = browser.new_context(viewport={"width": 360, "height": 740}, is_mobile=True, has_touch=True, **options)
    phone.set_default_timeout(TIMEOUT_MS)
    return phone


def open_page(phone: BrowserContext, url: str) -> Page:
    """Open a tab. `page.page_errors()` lists its uncaught exceptions."""
    page = phone.new_page()
    page.on("pageerror", lambda error: print(error.stack))
    page.goto(url)
    return page


def join_page(phone: BrowserContext, link: str, name: str) -> Page:
    """Open a class's link to a host's page in a new tab, and join as a person with this name."""
    page = open_page(phone, link)
    page.locator("#join-name").fill(name)
    page.locator("#join-consent").check()
    with page.expect_event("load"):
        page.locator("#join").click()
    return page


def shows(page: Page, selector: str, text: str) -> None:
    expect(page.locator(selector)).to_contain_text(text, timeout=TIMEOUT_MS)


def submit(page: Page, outcome: str = "Thank you") -> None:
    """Consent, submit the draft, and wait for the `outcome`."""
    page.locator("#consent").check()
    page.locator("#submit").tap()
    shows(page, "#data-status", outcome)


def hear_next_clip(page: Page) -> str:
    """Play another person's recording to its end, and return its sentence. The page then asks for a vote."""
    clip = page.locator("#clip")
    button_or_clip = page.locator("#listen:visible, #clip .play")
    button_or_clip.wait_for()  # after a vote, the page fetches the next clip by itself
    while not clip.inner_text():  # the page learns of the validator's check within seconds
        page.get_by_role("button", name="Listen to a recording").tap()
        button_or_clip.wait_for()
    expect(clip.get_by_role("button", name="It is right", include_hidden=True)).to_be_disabled()  # until it is heard
    clip.locator(".play").tap()
    page.wait_for_function("() => document.querySelector('audio').ended")
    return clip.locator(".cell").inner_text()


def vote(page: Page, answer: str) -> None:
    """Tap the button with this `answer` under the recording that has been heard."""
    page.locator("#clip").get_by_role("button", name=answer).tap()


def hear_part(phone: Page) -> str:
    """Play the part that a phone shows, or else gets, to its end, and return its text."""
    while phone.locator("#write").is_visible():  # an answer waits for the validator's check
        phone.locator("#write").tap()
        phone.locator("#write:visible, #part .play").wait_for()
    expect(phone.get_by_role("button", name="It has no words")).to_be_disabled()
    phone.locator("#part .play").tap()
    expect(phone.get_by_role("button", name="It has no words")).to_be_enabled(timeout=TIMEOUT_MS)
    return phone.get_by_label("What is said").input_value()


def answer_part(phone: Page, button: str) -> None:
    """Tap the `button` under the part that has been heard, and wait for the next part, if there is one."""
    with phone.expect_response(lambda each: each.url.endswith("/texts") and "next" in (each.request.post_data or "")):
        phone.locator("#part").get_by_role("button", name=button).tap()
    phone.locator("#write:visible, #part .play").wait_for()
