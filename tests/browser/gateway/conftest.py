"""Fixtures for the tests of a host's page that need no chain."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, BrowserContext

from harness.phone_page import new_phone
from tests.support import small_host as support


@pytest.fixture
def small_host(tmp_path: Path) -> Iterator[support.SmallHost]:
    with support.small_host(tmp_path) as running:
        yield running


@pytest.fixture
def small_phone(browser: Browser, small_host: support.SmallHost) -> Iterator[BrowserContext]:
    """A phone in the module's `browser`, whose pages must not throw. Without a service worker, they load only once."""
    with new_phone(browser, service_workers="block", permissions=["microphone"]) as context:
        yield context
        assert [error for page in context.pages for error in page.page_errors()] == []
