"""A scripted phone that makes the requests of the page for contributors, as an invited speaker's browser would."""

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import aiohttp

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.datasets import items
from hydra_node.datasets.audio import Clip
from hydra_node.datasets.columns import Column
from hydra_node.gateway.data.uploads import HEADER
from hydra_node.roles.participant.invitation_links import key_of

POLL_SECONDS = 3.0  # as in gateway/static/traffic.js
REQUEST_SECONDS = 600.0
CLIPS_AT_ONCE = 5
_DOMAIN = "string name,string version,uint256 chainId,address verifyingContract"
_FIELDS = {
    "Redeem": "uint256 jobId,address contributor",
    "Commit": "uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation,"
    "uint32 minGuaranteed,uint32 minUnchecked,uint256 nonce,uint256 deadline",
}


class PageRefusedError(Exception):
    """The page has refused a request, or has lost a submission."""


@dataclass
class RecordingPhone:
    """One invited person's browser.

    Attributes:
        link: The person's invitation, which includes the page's address.
        campaign: The campaign's number.
        record: Returns the person's next clip.
        submissions: The page's ID of each submission that it has accepted.
        uploads: For each submission, the monotonic time at which its upload began and the seconds until "Thank you".
    """

    link: str
    campaign: int
    record: Callable[[], Clip]
    wallet: Wallet = field(default_factory=Wallet.create)
    submissions: list[str] = field(default_factory=list)
    uploads: list[tuple[float, float]] = field(default_factory=list)

    async def contribute(self, clips: int) -> None:
        """Open the page, and send so many clips, five at a time. Return when the validator may fetch the last ones."""
        timeout = aiohttp.ClientTimeout(REQUEST_SECONDS)
        # The page closes idle connections, and unlike a browser, aiohttp does not repeat a POST that this interrupts.
        connector = aiohttp.TCPConnector(force_close=True)
        cookies = aiohttp.CookieJar(unsafe=True)  # the page's address is an IP address
        async with aiohttp.ClientSession(connector=connector, cookie_jar=cookies, timeout=timeout) as self._http:
            await (await self._http.get(self.link)).read()
            while not (offer := await self._ask("/data/campaigns"))["campaigns"]:  # noqa: ASYNC110  the page polls
                await asyncio.sleep(POLL_SECONDS)
            answered: list[int] = []
            while len(answered) < clips:
                prompts = await self._ask(self._route("prompts"), json.dumps(answered).encode(), **self._visitor)
                if prompts is None:  # the page is still fetching them
                    await asyncio.sleep(POLL_SECONDS)
                    continue
                if not prompts:
                    raise PageRefusedError("the campaign has no sentence left for this speaker")
                indices = [each["index"] for each in prompts][: min(CLIPS_AT_ONCE, clips - len(answered))]
                await self._submit(offer, indices)
                answered += indices
                await self._poll_until("committed", "revealed")
            await self._poll_until("revealed")

    @property
    def _visitor(self) -> dict[str, str]:
        return {"account": self.wallet.address, "link_key": key_of(self.link, self.campaign).address}

    def _route(self, name: str) -> str:
        return f"/data/campaigns/{self.campaign}/{name}"

    async def _submit(self, offer: dict[str, Any], prompts: list[int]) -> None:
        (campaign,) = offer["campaigns"]
        asked = [each for each in campaign["columns"] if each["asked"] != "never"]
        columns = [Column(each["name"], each["kind"], each["role"], shape=tuple(each["shape"])) for each in asked]
        body = b""
        for prompt in prompts:
            # The speaker leaves all other fields, such as age and accent, empty.
            cells = {column.name: self.record() if column.kind == "audio" else None for column in columns}
            item = items.encode(columns, cells)
            body += HEADER.pack(prompt, len(item)) + item
        account = self.wallet.address
        redeem = _typed_data(offer["chain"], "Redeem", {"jobId": self.campaign, "contributor": account})
        redemption = "0x" + key_of(self.link, self.campaign).sign_typed_data(redeem).hex()

        began = time.monotonic()
        lot = await self._ask("/data/submissions", body, campaign=self.campaign, account=account, redemption=redemption)
        submission = lot.pop("id")
        signature = self.wallet.sign_typed_data(_typed_data(offer["chain"], "Commit", lot))
        await self._ask(f"/data/submissions/{submission}", b"", signature="0x" + signature.hex())
        self.uploads.append((began, time.monotonic() - began))
        self.submissions.append(submission)

    async def _poll_until(self, *stages: str) -> None:
        """Repeat the page's poll until the latest submission has reached one of these stages."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self._ask("/data/campaigns")
            await self._ask(self._route("admission"), None, **self._visitor)
            status = await self._ask(f"/data/submissions/{self.submissions[-1]}")
            if status["stage"] in stages:
                return
            if status["stage"] not in ("queued", "committed"):
                raise PageRefusedError(f"a submission is {status['stage']}: {status['error']}")

    async def _ask(self, path: str, body: bytes | None = None, **query: str | int) -> Any:
        url = self.link.partition("/?")[0] + path
        async with self._http.request("GET" if body is None else "POST", url, params=query, data=body) as response:
            if not response.ok:
                raise PageRefusedError(f"{path}: {await response.text()}")
            return await response.json()


def _typed_data(chain: dict[str, Any], name: str, message: dict[str, Any]) -> dict[str, Any]:
    """Return an EIP-712 message for the registry of submissions."""

    def parse(declaration: str) -> list[dict[str, str]]:
        return [dict(zip(("type", "name"), each.split(), strict=True)) for each in declaration.split(",")]

    domain = {"name": "Hydra submissions", "version": "1", "chainId": chain["chain_id"]}
    return {
        "types": {"EIP712Domain": parse(_DOMAIN), name: parse(_FIELDS[name])},
        "primaryType": name,
        "domain": domain | {"verifyingContract": chain["registry"]},
        "message": message,
    }
