"""HTTP endpoints for data contributions.

The browser sends raw pixels and samples, so the gateway decodes no media. Unsigned uploads stay in bounded memory.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Annotated, Any, TypeVar
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web
from cachetools import TTLCache

from hydra_node.chain.addresses import parse_address
from hydra_node.chain.bindings.events import Committed, Revoked
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.errors import HydraError
from hydra_node.gateway.data import uploads
from hydra_node.gateway.data.budget import RelayRefusedError, fits_share
from hydra_node.gateway.data.previews import preview_row
from hydra_node.gateway.data.relayer import Relayer, UnsignedUpload
from hydra_node.protocol.campaigns.assignment import most_needed, place_of
from hydra_node.protocol.campaigns.coverage import campaign_coverage
from hydra_node.protocol.campaigns.invitations import keys_used_by
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.queue import intake_of
from hydra_node.roles.contributor.admission import find_admission
from hydra_node.web.server import IDLE_SECONDS, client_subnet

MAX_BUFFERED_BYTES = 256 * 2**20
"""Limit on all uploads in progress, and separately on all that await a signature."""
MAX_PER_SUBNET = 4
"""How many requests of a subnet are served at once. The others wait, as when a whole class taps Submit."""
MAX_WORKERS = 2
UPLOAD_SECONDS = DRAFT_SECONDS = 300.0
PROMPTS_AT_ONCE = 5
PROMPT_SIDE = 640
MAX_PASSED = 10_000
"""The most prompts that a page names as answered or skipped."""
MAX_PASSED_BYTES = 8 * MAX_PASSED
MAX_SHOWN_CLASSES = 12
"""The page lists every wanted group, and this many of the thinnest classes."""
T = TypeVar("T")
Signature = Annotated[str, msgspec.Meta(pattern=r"\A0x([0-9a-fA-F]{130})?\Z")]


class UploadQuery(msgspec.Struct):
    campaign: int
    account: str
    redemption: Signature = "0x"
    keep_personal_data: bool = False


class AdmissionQuery(msgspec.Struct):
    account: str
    link_key: str = ""  # the address of an invitation link's key, which is public

    def addresses(self) -> tuple[str, str]:
        """Return both fields with checksums. Raises HydraError."""
        return parse_address(self.account), self.link_key and parse_address(self.link_key)


class SignatureQuery(msgspec.Struct):
    signature: Signature


class WithdrawalQuery(msgspec.Struct):
    campaign: Annotated[int, msgspec.Meta(ge=1, lt=10**18)]
    account: str
    commitment: Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-f]{64}\Z")]
    signature: Signature


class DataApi:
    """The routes under /data/. The `relayer` submits what visitors upload.

    If the gateway `has_listeners`, the page is told to use the route of a `ListeningApi` too.
    """

    def __init__(self, relayer: Relayer, *, has_listeners: bool = False) -> None:
        self._relayer = relayer
        self._has_listeners = has_listeners
        self._drafts = TTLCache[str, UnsignedUpload](MAX_BUFFERED_BYTES, DRAFT_SECONDS, getsizeof=_footprint)
        self._turns = WeakValueDictionary[str, asyncio.Semaphore]()  # of the subnets with requests in progress
        self._buffered: Counter[str] = Counter()
        self._workers = asyncio.Semaphore(MAX_WORKERS)
        self._withdrawing = asyncio.Lock()  # apart from the workers, because a withdrawal waits for a block

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/data/campaigns", self._campaigns),
            web.get("/data/campaigns/{campaign:[0-9]{1,18}}/examples", self._examples),
            web.post("/data/campaigns/{campaign:[0-9]{1,18}}/prompts", self._prompts),
            web.get("/data/campaigns/{campaign:[0-9]{1,18}}/admission", self._admission),
            web.post("/data/submissions", self._upload),
            web.post("/data/submissions/{id}", self._sign),
            web.get("/data/submissions/{id}", self._status),
            web.get("/data/accounts/{account}", self._account),
            web.post("/data/withdrawals", self._withdraw),
        ]

    async def _campaigns(self, _request: web.Request) -> web.StreamResponse:
        client = self._relayer.client
        chain = {
            "chain_id": client.deployment.chain_id,
            "registry": client.submissions.address,
            "currency": msgspec.to_builtins(client.currency),
            "has_listeners": self._has_listeners,
        }
        campaigns = [self._describe(*each) for each in self._relayer.open_campaigns().items()]
        return web.json_response({"chain": chain, "campaigns": campaigns})

    def _describe(self, number: int, policy: CampaignPolicy) -> dict[str, Any]:
        history = self._relayer.client.history
        job = job_state(history, number)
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
            "has_examples": bool(self._relayer.examples(policy)),
            "wanted_groups": len(policy.wants),
            "groups": [row._asdict() for row in campaign_coverage(policy)[: len(policy.wants) + MAX_SHOWN_CLASSES]],
            "max_items": uploads.max_items(policy),
            "items_wanted": policy.wanted_items(job.reward - job.validator_fee),
            "items_submitted": intake_of(history, number).items,
            "pay_seconds": self._relayer.pay_seconds(number),
            "price_wei": str(policy.price_wei),
            "seconds": self._relayer.commit_end(number) - self._relayer.now,
        }

    async def _admission(self, request: web.Request) -> web.StreamResponse:
        """Return the conditions on which an account may submit, or the reason why it may not."""
        account, link_key = _parse(request, AdmissionQuery).addresses()
        history, campaign = self._relayer.client.history, int(request.match_info["campaign"])
        policy = self._relayer.open_campaigns().get(campaign)

        def describe() -> dict[str, Any]:
            try:
                found = find_admission(history, campaign, account, link_key, policy=policy)
            except HydraError as error:
                # Whoever has used its link up has finished, and needs no remedy.
                has_finished = link_key in keys_used_by(history, campaign, account)
                return {"invited": True, "room": 0} if has_finished else {"refusal": str(error)}
            return {
                "invited": found.invitation is not None,
                "room": found.room,
                "unchecked": found.unchecked,
                "min_items": found.min_items,
            }

        async with self._workers:
            return web.json_response(await asyncio.to_thread(describe))

    def _policy(self, campaign: int) -> CampaignPolicy:
        policy = self._relayer.open_campaigns().get(campaign)
        if policy is None:
            raise RelayRefusedError(f"campaign {campaign} is not accepting data through this gateway")
        return policy

    async def _examples(self, request: web.Request) -> web.StreamResponse:
        return web.json_response(self._relayer.examples(self._policy(int(request.match_info["campaign"]))))

    async def _prompts(self, request: web.Request) -> web.StreamResponse:
        """Return the prompts that are most needed, except those that the body lists; null while they are loading."""
        account, link_key = _parse(request, AdmissionQuery).addresses()
        campaign = int(request.match_info["campaign"])
        policy = self._policy(campaign)

        def choose(prompts: Prompts, counts: bytes, passed: set[int]) -> list[dict[str, Any]]:
            place = place_of(self._relayer.client.history, campaign, account, link_key)
            indices = most_needed(counts, place, PROMPTS_AT_ONCE, passed, prompts.test_indices)
            return [
                {"index": each, "cells": preview_row(prompts.columns, prompts.row(each), PROMPT_SIDE)}
                for each in indices
            ]

        async with self._received(request, MAX_PASSED_BYTES) as body:
            try:
                passed = msgspec.json.decode(body, type=list[Annotated[int, msgspec.Meta(ge=0, lt=2**31)]])
            except (msgspec.DecodeError, RecursionError) as error:
                raise web.HTTPBadRequest(text=f"Invalid request: {error}") from None
            prompts = self._relayer.prompts(policy)
            if prompts is None:
                return web.json_response(None)
            counts = await self._relayer.counts(campaign, account, prompts)
            async with self._workers:
                return web.json_response(await asyncio.to_thread(choose, prompts, counts, set(passed)))

    async def _upload(self, request: web.Request) -> web.StreamResponse:
        """Receive items and return the values that the contributor must sign, or else the personal data in them."""
        query = _parse(request, UploadQuery)
        sender = {"account": parse_address(query.account), "subnet": client_subnet(request)}
        policy = self._policy(query.campaign)
        prompts = self._relayer.prompts(policy)
        if policy.prompts is not None and prompts is None:  # they are loading, as after a restart
            raise web.HTTPServiceUnavailable(text="The gateway is busy. Try again in a moment.")
        async with self._turn(request), self._received(request, uploads.max_bytes(policy)) as body, self._workers:
            rows = await asyncio.to_thread(uploads.parse, policy, body)
            if not query.keep_personal_data:
                flagged = await uploads.find_personal_data(policy, rows)
                if flagged:
                    return web.json_response({"personal_data": flagged})
            found = await asyncio.to_thread(uploads.complete, policy, rows, prompts)
            redemption = bytes.fromhex(query.redemption[2:])
            draft = await asyncio.to_thread(self._relayer.draft, query.campaign, found, redemption=redemption, **sender)
        self._hold(draft)
        return web.json_response({"id": draft.submission.id, **draft.authorization["message"]})

    def _hold(self, draft: UnsignedUpload) -> None:
        """Keep an upload until it is signed. It may displace its subnet's oldest, but never another subnet's."""
        subnet, size = draft.submission.subnet, _footprint(draft)
        held = list(self._drafts.values())
        used = Counter[str]()
        for each in held:
            used[each.submission.subnet] += _footprint(each)
        for each in held:
            if each.submission.subnet == subnet and not fits_share(used, subnet, size, MAX_BUFFERED_BYTES):
                self._drafts.pop(each.submission.id, None)
                used[subnet] -= _footprint(each)
        _require_room(used, subnet, size)
        self._drafts[draft.submission.id] = draft

    @contextlib.asynccontextmanager
    async def _received(self, request: web.Request, limit: int) -> AsyncIterator[bytearray]:
        """Yield a body of up to `limit` bytes, which counts toward its subnet's share of memory meanwhile."""
        subnet, body = client_subnet(request), bytearray()
        try:
            await self._receive(request, subnet, body, limit)
            yield body
        finally:
            self._buffered -= Counter({subnet: len(body)})

    async def _receive(self, request: web.Request, subnet: str, body: bytearray, limit: int) -> None:
        try:
            async with asyncio.timeout(UPLOAD_SECONDS):
                while chunk := await asyncio.wait_for(request.content.readany(), IDLE_SECONDS):
                    if len(body) + len(chunk) > limit:
                        raise web.HTTPRequestEntityTooLarge(limit, len(body) + len(chunk), text="Too many items.")
                    _require_room(self._buffered, subnet, len(chunk))
                    self._buffered[subnet] += len(chunk)
                    body += chunk
        except (TimeoutError, ConnectionError):
            raise web.HTTPRequestTimeout(text="The upload stalled. Try again.") from None

    async def _sign(self, request: web.Request) -> web.StreamResponse:
        """Accept a signed upload. After the response, the contributor is no longer needed."""
        query = _parse(request, SignatureQuery)
        # It takes no turn, or its draft could expire behind the uploads of a whole class.
        async with self._workers:
            draft = self._drafts.pop(request.match_info["id"], None)
            if draft is None:
                raise web.HTTPNotFound(text="The upload has expired. Submit it again.")
            await asyncio.to_thread(self._relayer.accept, draft, bytes.fromhex(query.signature[2:]))
        return web.json_response({})

    async def _status(self, request: web.Request) -> web.StreamResponse:
        submission = self._relayer.submissions.get(request.match_info["id"])
        if submission is None:
            raise web.HTTPNotFound(text="The gateway has no record of this submission.")
        return web.json_response(self._relayer.status(submission))

    async def _account(self, request: web.Request) -> web.StreamResponse:
        """List an account's submissions through this gateway. All of this is public on the chain."""
        account = parse_address(request.match_info["account"])
        client = self._relayer.client

        def describe() -> list[dict[str, Any]]:
            return [
                {
                    "campaign": each.job_id,
                    "commitment": f"0x{each.commitment.hex()}",
                    "withdrawn": bool(client.history.find(Revoked, submission_id=each.submission_id)),
                }
                for each in client.history.find(Committed, contributor=account, payer=client.address)
            ]

        async with self._workers:
            return web.json_response(await asyncio.to_thread(describe))

    async def _withdraw(self, request: web.Request) -> web.StreamResponse:
        """Withdraw a submission, and answer once the chain has recorded that."""
        query = _parse(request, WithdrawalQuery)
        account = parse_address(query.account)
        commitment, signature = bytes.fromhex(query.commitment[2:]), bytes.fromhex(query.signature[2:])
        async with self._turn(request), self._withdrawing:
            await asyncio.to_thread(self._relayer.revoke, query.campaign, account, commitment, signature)
        return web.json_response({})

    def _turn(self, request: web.Request) -> asyncio.Semaphore:
        """Return the queue of a request's subnet. The server bounds its length."""
        return self._turns.setdefault(client_subnet(request), asyncio.Semaphore(MAX_PER_SUBNET))


def _require_room(used: Counter[str], subnet: str, size: int) -> None:
    if not fits_share(used, subnet, size, MAX_BUFFERED_BYTES):
        raise web.HTTPServiceUnavailable(text="The gateway is busy. Try again in a moment.")


def _footprint(draft: UnsignedUpload) -> int:
    """Estimate a draft's memory in bytes, including its fixed part."""
    return len(draft.payload) + 8192


def _parse(request: web.Request, kind: type[T]) -> T:
    try:
        return msgspec.convert(dict(request.query), kind, strict=False)
    except msgspec.ValidationError as error:
        raise web.HTTPBadRequest(text=f"Invalid request: {error}") from None
