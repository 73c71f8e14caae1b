"""A script that makes the requests of a host's page, as a person's phone would."""

import asyncio
import base64
import contextlib
import json
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

import aiohttp

from hydra_node.datasets import items
from hydra_node.datasets.audio import SAMPLE_RATE
from hydra_node.datasets.columns import Column
from hydra_node.gateway.data.uploads import HEADER

POLL_SECONDS = 3.0
"""A real page polls a host only every 10 to 60 s, so a script is the harder load."""
REQUEST_SECONDS = 600.0


class PageRefusedError(Exception):
    """The page has refused a request with an HTTP `status`, or has lost a submission."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


@dataclass
class ScriptedPerson:
    """A browser that has opened the `page` with a person's `secret`, or without one if that is empty."""

    http: aiohttp.ClientSession
    page: str
    secret: str = ""

    @classmethod
    @contextlib.asynccontextmanager
    async def opening(cls, link: str, name: str = "") -> AsyncIterator[Self]:
        """Open a person's link, or open a class's link and join under a `name`. Raises PageRefusedError."""
        # The page closes idle connections, and unlike a browser, aiohttp does not repeat a POST that this interrupts.
        # Like a person who accepts the browser's warning, the script takes any certificate.
        connector = aiohttp.TCPConnector(force_close=True, ssl=False)
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(REQUEST_SECONDS)) as http:
            match = re.match(r"(.*)/#(person|class)=([0-9a-f]{32})", link)
            assert match is not None, "this is no link to a host's page"
            page, kind, secret = match.groups()
            browser = cls(http, page, secret if kind == "person" else "")
            if kind == "class":
                application = json.dumps({"code": secret, "name": name, "consent": True}).encode()
                browser.secret = (await browser.ask("/people", application))["secret"]
            yield browser

    @property
    def link(self) -> str:
        """The person's own link."""
        return f"{self.page}/#person={self.secret}"

    async def ask(self, path: str, body: bytes | None = None, **query: str | int) -> Any:
        """Send a GET request, or a POST request with a `body`, and return its JSON answer. Raises PageRefusedError."""
        headers = {"Authorization": f"Bearer {self.secret}"} if self.secret else {}
        method = "GET" if body is None else "POST"
        async with self.http.request(method, self.page + path, params=query, data=body, headers=headers) as response:
            if not response.ok:
                raise PageRefusedError(await response.text(), response.status)
            return await response.json()

    async def wait_for_campaign(self, number: int) -> dict[str, Any]:
        """Return the page's description of a campaign, once the page offers it and has its prompts."""
        while True:
            offered = {each["number"]: each for each in (await self.ask("/data/campaigns"))["campaigns"]}
            campaign: dict[str, Any] | None = offered.get(number)
            if campaign and not (campaign["has_prompts"] and await self.prompts(number, 1) is None):
                return campaign
            await asyncio.sleep(POLL_SECONDS)

    async def prompts(self, campaign: int, count: int, passed: Sequence[int] = ()) -> list[int] | None:
        """Return the indices of the next prompts, or None while the page is still fetching them."""
        found = await self.ask(f"/data/campaigns/{campaign}/prompts", json.dumps(list(passed)).encode(), count=count)
        return None if found is None else [each["index"] for each in found]

    async def submit(self, campaign: Mapping[str, Any], body: bytes) -> dict[str, str]:
        """Upload the result of `encode_upload`, and return the submission's `id` and `commitment`."""
        answer: dict[str, str] = await self.ask("/data/submissions", body, campaign=campaign["number"])
        return answer

    async def poll(self, campaign: int, submission: str = "") -> str:
        """Make the requests that an open page repeats, and return the stage of a `submission`, if one is named.

        Raises:
            PageRefusedError: The submission is lost.
        """
        await self.ask("/people/me")
        await self.ask("/data/campaigns")
        await self.ask(f"/data/campaigns/{campaign}/admission")
        await self.ask("/compute/offer")
        if not submission:
            return ""
        status = await self.ask(f"/data/submissions/{submission}")
        if status["stage"] in ("failed", "missed"):
            raise PageRefusedError(f"a submission is {status['stage']}: {status['error']}")
        return str(status["stage"])

    async def poll_until(self, campaign: int, submission: str, *stages: str) -> None:
        """Repeat `poll` until a submission has reached one of these stages."""
        while await self.poll(campaign, submission) not in stages:  # noqa: ASYNC110  the page polls
            await asyncio.sleep(POLL_SECONDS)


def encode_upload(campaign: Mapping[str, Any], rows: Sequence[items.Cells], prompts: Sequence[int] = ()) -> bytes:
    """Return the body of an upload of `rows`, which answer the `prompts`, if any. A cell that a row lacks is empty."""
    columns = [
        Column(each["name"], each["kind"], each["role"], names=tuple(each["names"]), shape=tuple(each["shape"]))
        for each in campaign["columns"]
        if each["asked"] != "never"
    ]
    records = []
    for row, prompt in zip(rows, prompts or [0] * len(rows), strict=True):
        item = items.encode(columns, {column.name: row.get(column.name) for column in columns})
        records.append(HEADER.pack(prompt, len(item)) + item)
    return b"".join(records)


def playing_seconds(cells: Sequence[Mapping[str, str]]) -> float:
    """Return how long it takes to play the recordings in a row that the page shows."""
    return sum(len(base64.b64decode(each.get("clip", ""))) for each in cells) / (2 * SAMPLE_RATE)
