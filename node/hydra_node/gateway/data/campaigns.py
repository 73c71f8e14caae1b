"""The HTTP routes under /data/ that a public gateway and a host's page share: what campaigns want, and what was given.

A browser uploads raw pixels and audio samples, so no stranger's file reaches an image or audio decoder in the gateway.
"""

import asyncio
import json
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from typing import IO, Annotated, Any, Protocol

import msgspec
from aiohttp import web

from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.datasets import items
from hydra_node.gateway.data import uploads
from hydra_node.gateway.data.parts import UploadParts
from hydra_node.gateway.data.previews import preview_pair, preview_row
from hydra_node.gateway.data.relayer import Relayer
from hydra_node.protocol.campaigns.budget_queue import intake_of
from hydra_node.protocol.campaigns.coverage import campaign_coverage
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompt_assignment import (
    COUNT_OF_INVITED,
    PromptAssignment,
    most_needed_prompts,
    next_pairs,
)
from hydra_node.protocol.campaigns.prompts import Prompts, hash_of
from hydra_node.web.server import parse_json, parse_query

MAX_WORKERS = 2
STALL_SECONDS = 60.0
"""How long an upload may send nothing before the gateway gives up on it."""
MAX_PROMPTS = 50
"""The most prompts, such as sentences to read, in one response. A page fetches them in advance, to work offline."""
PROMPT_SIDE = 640
MAX_PASSED = 10_000
"""The most prompts that a page may list as already answered or skipped when it asks for new ones."""
MAX_PASSED_BYTES = 8 * MAX_PASSED
MAX_SHOWN_CLASSES = 12
"""How many of a campaign's rarest classes the page is told about, besides all groups that the sponsor has asked for."""
CampaignNumber = Annotated[int, msgspec.Meta(ge=1, lt=10**18)]
Commitment = Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-f]{64}\Z")]
_BEGINNING = web.RequestKey[IO[bytes] | None]("beginning")
_CHUNK_BYTES = 2**20


class _PromptsQuery(msgspec.Struct):
    count: Annotated[int, msgspec.Meta(ge=1, le=MAX_PROMPTS)] = 5


class Catalog(Protocol):
    """What a page offers, by number: campaigns on a public gateway, and collections on a host. See `Relayer`."""

    def open_campaigns(self) -> dict[int, CampaignPolicy]: ...

    def policy(self, number: int, /) -> CampaignPolicy: ...

    def campaign_of(self, number: int, /) -> int: ...

    async def prompts(self, number: int, policy: CampaignPolicy, /) -> Prompts | None: ...

    async def counts(self, number: int, account: str, prompts: Prompts, /) -> bytes: ...


class CampaignApi(ABC):
    """The base class of the HTTP routes with which the gateway's page lists campaigns and submits data.

    It implements the routes that only read. A subclass identifies the visitor, and implements uploads and withdrawals:
    `PublicDataApi` for anonymous visitors, and `PeopleDataApi` for the people of a hosted network.

    Args:
        relayer: Follows the campaigns on the chain, and submits the uploads to them.
        catalog: Knows what the page offers.
    """

    _count_of_person = COUNT_OF_INVITED  # what one person's answer adds to the catalog's `counts`

    def __init__(self, relayer: Relayer, catalog: Catalog) -> None:
        self._relayer = relayer
        self._catalog = catalog
        self._workers = asyncio.Semaphore(MAX_WORKERS)
        self._readers = asyncio.Semaphore(MAX_WORKERS)  # apart, so that no poll is ever ahead of an upload
        self._withdrawing = asyncio.Lock()  # apart too, because a withdrawal waits for a block
        self._parts = UploadParts()

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes under /data/, for the gateway's server."""
        return [
            web.get("/data/campaigns", self._campaigns),
            web.get("/data/campaigns/{campaign:[0-9]{1,18}}/examples", self._examples),
            web.post("/data/campaigns/{campaign:[0-9]{1,18}}/prompts", self._prompts),
            web.post("/data/campaigns/{campaign:[0-9]{1,18}}/matches", self._matches),
            web.get("/data/campaigns/{campaign:[0-9]{1,18}}/admission", self._admission),
            web.post("/data/parts", self._upload_part),
            web.post("/data/submissions", self._finish_upload),
            web.get("/data/submissions/{id}", self._status),
            web.post("/data/withdrawals", self._withdraw),
        ]

    @abstractmethod
    def _reader(self, request: web.Request, campaign: int) -> tuple[str, PromptAssignment]:
        """Return the account that asks for prompts, and which of the campaign's prompts it gets first. It may block."""

    @abstractmethod
    async def _admission(self, request: web.Request) -> web.StreamResponse:
        """Return the conditions on which the visitor may submit, or the reason why the visitor may not."""

    @abstractmethod
    async def _upload(self, request: web.Request) -> web.StreamResponse:
        """Receive items in the format that `uploads` describes."""

    @abstractmethod
    async def _withdraw(self, request: web.Request) -> web.StreamResponse:
        """Withdraw a submission, and answer once the chain has recorded that."""

    async def _upload_part(self, request: web.Request) -> web.StreamResponse:
        await self._parts.append(request, read_chunks(request, uploads.MAX_UPLOAD_BYTES))
        return web.json_response({})

    async def _finish_upload(self, request: web.Request) -> web.StreamResponse:
        with self._parts.beginning(request) as request[_BEGINNING]:
            return await self._upload(request)

    async def _campaigns(self, _request: web.Request) -> web.StreamResponse:
        campaigns = [self._describe(*each) for each in self._catalog.open_campaigns().items()]
        return web.json_response({"chain": self._describe_chain(), "campaigns": campaigns})

    def _describe_chain(self) -> dict[str, Any]:
        client = self._relayer.client
        return {
            "chain_id": client.deployment.chain_id,
            "registry": client.submissions.address,
            "currency": msgspec.to_builtins(client.currency),
        }

    def _describe(self, number: int, policy: CampaignPolicy) -> dict[str, Any]:
        history = self._relayer.client.history
        campaign = self._catalog.campaign_of(number)
        job = job_state(history, campaign)
        return {
            "title": policy.title,
            "instructions": policy.instructions,
            "languages": policy.languages,
            "license": policy.license,
            "consent": policy.consent,
            "is_hosted": self._relayer.client.rpc.host_key is not None,
            "number": number,
            "modality": policy.view.modality,
            "columns": [uploads.describe_column(policy, column) for column in policy.columns],
            "has_prompts": policy.prompts is not None,
            "has_judgments": policy.view.has_judgments,
            "prompts_cid": policy.prompts.cid if policy.prompts else "",
            "has_examples": bool(self._relayer.examples(policy)),
            "wanted_groups": len(policy.wants),
            "groups": [row._asdict() for row in campaign_coverage(policy)[: len(policy.wants) + MAX_SHOWN_CLASSES]],
            "max_items": uploads.max_items(policy),
            "items_wanted": policy.wanted_items(job.reward - job.validator_fee),
            "items_submitted": intake_of(history, campaign).live_items,
            "pay_seconds": self._relayer.pay_seconds(campaign),
            "price_wei": str(policy.price_wei),
            "seconds": self._relayer.open_seconds(campaign),
        }

    async def _examples(self, request: web.Request) -> web.StreamResponse:
        return web.json_response(self._relayer.examples(self._catalog.policy(int(request.match_info["campaign"]))))

    async def _prompts(self, request: web.Request) -> web.StreamResponse:
        """Return the prompts that are most needed, except those that the body lists; null while they are loading."""
        count = parse_query(request, _PromptsQuery).count
        campaign = int(request.match_info["campaign"])
        policy = self._catalog.policy(campaign)
        passed = await _read_list(request, set[Annotated[int, msgspec.Meta(ge=0, lt=2**31)]])

        def choose(prompts: Prompts, counts: bytes, place: PromptAssignment) -> list[dict[str, Any]]:
            if prompts.view.has_judgments:
                chosen = next_pairs(counts, self._count_of_person, place, count, passed)
                previews = [preview_pair(prompts.row(each)) for each in chosen]
            else:
                chosen = most_needed_prompts(counts, place, count, passed, prompts.test_indices)
                previews = [preview_row(prompts.columns, prompts.row(each), PROMPT_SIDE) for each in chosen]
            return [
                {"index": each, "hash": hash_of(prompts.posted[each]), "cells": cells}
                for each, cells in zip(chosen, previews, strict=True)
            ]

        async with self._readers:
            account, place = await asyncio.to_thread(self._reader, request, campaign)
        prompts = await self._catalog.prompts(campaign, policy)
        if prompts is None:
            return web.json_response(None)
        counts = await self._catalog.counts(campaign, account, prompts)
        async with self._readers:
            return web.json_response(await asyncio.to_thread(choose, prompts, counts, place))

    async def _matches(self, request: web.Request) -> web.StreamResponse:
        """Find prompts by the hashes in the request's body, and return the index of each in this campaign, or null.

        The page uses this to move unsent answers from a closed campaign to one that has the same prompts, and to
        check the indices of those that it sends.
        """
        campaign = int(request.match_info["campaign"])
        prompts = await self._catalog.prompts(campaign, self._catalog.policy(campaign))
        if prompts is None:
            raise web.HTTPServiceUnavailable(text="The gateway is busy. Try again in a moment.")
        hashes = await _read_list(request, list[str])
        async with self._readers:
            indices = await asyncio.to_thread(lambda: prompts.indices_by_hash)
        return web.json_response([indices.get(each) for each in hashes])

    async def _read_items(
        self, campaign: int, policy: CampaignPolicy, body: bytearray, *, keep_personal_data: bool
    ) -> list[items.Item]:
        """Return the items of an upload, or else end the request with a list of the personal data in them."""
        prompts = await self._catalog.prompts(campaign, policy)
        if policy.prompts is not None and prompts is None:  # they are loading, as after a restart
            raise web.HTTPServiceUnavailable(text="The gateway is busy. Try again in a moment.")
        rows = await asyncio.to_thread(uploads.parse, policy, body)
        if not keep_personal_data and (flagged := await uploads.find_personal_data(policy, rows)):
            raise web.HTTPOk(text=json.dumps({"personal_data": flagged}), content_type="application/json")
        return await asyncio.to_thread(uploads.complete, policy, rows, prompts)

    async def _status(self, request: web.Request) -> web.StreamResponse:
        submission = self._relayer.submissions.get(request.match_info["id"])
        if submission is None:
            raise web.HTTPNotFound(text="The gateway has no record of this submission.")
        return web.json_response(self._relayer.status(submission))


async def _read_list[T](request: web.Request, kind: type[T]) -> T:
    """Return the prompts that a request's JSON body names, as a `kind`. Raises an HTTP error."""
    chunks = [chunk async for chunk in read_chunks(request, MAX_PASSED_BYTES)]
    return parse_json(b"".join(chunks), kind)


async def read_chunks(request: web.Request, limit: int) -> AsyncIterator[bytes]:
    """Yield the body of an HTTP request in pieces, as it arrives. Any earlier parts of its upload come first.

    Raises:
        HTTPRequestEntityTooLarge: The body exceeds `limit` bytes.
        HTTPRequestTimeout: Nothing has arrived for `STALL_SECONDS`, or the connection is lost.
    """
    beginning = request.get(_BEGINNING)

    async def read() -> bytes:
        earlier = await asyncio.to_thread(beginning.read, _CHUNK_BYTES) if beginning else b""
        return earlier or await asyncio.wait_for(request.content.readany(), STALL_SECONDS)

    received = 0
    try:
        while chunk := await read():
            received += len(chunk)
            if received > limit:
                raise web.HTTPRequestEntityTooLarge(limit, received, text="Too many items.")
            yield chunk
    except TimeoutError, ConnectionError:
        raise web.HTTPRequestTimeout(text="The upload stalled. Try again.") from None
