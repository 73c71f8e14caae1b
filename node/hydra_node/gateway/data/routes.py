"""HTTP endpoints for data contributions.

An upload is a sequence of items: a little-endian uint32 label, then the feature bytes.
The browser scales photos to raw pixels, so the gateway decodes no image. Unsigned uploads stay in bounded memory.
"""

import asyncio
import contextlib
import math
import struct
from collections import Counter
from collections.abc import Iterator
from typing import Annotated, Any, TypeVar

import msgspec
from aiohttp import web
from cachetools import TTLCache

from hydra_node.chain.addresses import parse_address
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.datasets import items
from hydra_node.datasets.readers import personal_data
from hydra_node.errors import HydraError
from hydra_node.gateway.data.budget import RelayRefusedError, fits_share
from hydra_node.gateway.data.relayer import Relayer, UnsignedUpload
from hydra_node.protocol.campaigns.coverage import campaign_coverage
from hydra_node.protocol.campaigns.invitations import committed_items
from hydra_node.protocol.campaigns.policy import MIN_ITEMS, CampaignPolicy
from hydra_node.protocol.campaigns.view import RowView
from hydra_node.roles.contributor.admission import find_admission
from hydra_node.web.server import IDLE_SECONDS, client_subnet

MAX_UPLOAD_BYTES = 8 * 2**20
MAX_BUFFERED_BYTES = 128 * 2**20
"""Limit on all uploads in progress, and separately on all that await a signature."""
MAX_PER_SUBNET = 4
"""Limit on a subnet's requests in progress, and separately on its uploads that await a signature."""
MAX_TEXT_BYTES = 256 * 1024
"""Limit on an upload's texts without padding. Searching crafted ones for personal data takes up to 10 s a megabyte."""
MAX_WORKERS = 2
UPLOAD_SECONDS = DRAFT_SECONDS = 300.0
LABEL_BYTES = 4
MAX_SHOWN_CLASSES = 12
"""The page lists every wanted group, and this many of the thinnest classes."""
T = TypeVar("T")
Signature = Annotated[str, msgspec.Meta(pattern=r"\A0x([0-9a-fA-F]{130})?\Z")]


class UploadQuery(msgspec.Struct):
    campaign: int
    account: str
    payout: str = ""
    redemption: Signature = "0x"
    keep_personal_data: bool = False


class AdmissionQuery(msgspec.Struct):
    account: str
    link_key: str = ""  # the address of an invitation link's key, which is public


class SignatureQuery(msgspec.Struct):
    signature: Signature
    permit: Signature = "0x"


class DataApi:
    """The routes under /data/.

    Args:
        relayer: Submits what visitors upload.
        public_rpc: The URL with which a visitor's wallet adds the chain. The gateway's own may hold an API key.
    """

    def __init__(self, relayer: Relayer, public_rpc: str = "") -> None:
        self._relayer = relayer
        self._public_rpc = public_rpc
        self._drafts = TTLCache[str, UnsignedUpload](MAX_BUFFERED_BYTES, DRAFT_SECONDS, getsizeof=_footprint)
        self._requests: Counter[str] = Counter()
        self._buffered: Counter[str] = Counter()
        self._workers = asyncio.Semaphore(MAX_WORKERS)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/data/campaigns", self._campaigns),
            web.get("/data/campaigns/{campaign:[0-9]{1,18}}/examples/{index:[0-9]{1,2}}.jpg", self._example),
            web.get("/data/campaigns/{campaign:[0-9]{1,18}}/admission", self._admission),
            web.post("/data/submissions", self._upload),
            web.post("/data/submissions/{id}", self._sign),
            web.get("/data/submissions/{id}", self._status),
        ]

    async def _campaigns(self, _request: web.Request) -> web.StreamResponse:
        client = self._relayer.client
        chain = {
            "chain_id": client.deployment.chain_id,
            "public_rpc": self._public_rpc,
            "gateway": client.address,
            "registry": client.submissions.address,
            "currency": msgspec.to_builtins(client.currency),
            "permit_domain": self._relayer.permit_domain,
        }
        campaigns = [self._describe(*each) for each in self._relayer.open_campaigns().items()]
        return web.json_response({"chain": chain, "campaigns": campaigns})

    def _describe(self, number: int, policy: CampaignPolicy) -> dict[str, Any]:
        view = policy.view
        history = self._relayer.client.history
        job = job_state(history, number)
        kind = _shown_kind(policy)
        examples = self._relayer.examples(policy) if kind else []
        return {
            "title": policy.title,
            "instructions": policy.instructions,
            "languages": policy.languages,
            "license": policy.license,
            "consent": policy.consent,
            "sealed": policy.sealed,
            "number": number,
            "kind": kind,
            "shape": view.content_columns[0].shape,
            "labels": view.class_names,
            "examples": [{"label": each.label, "text": each.text} for each in examples],
            "wanted_groups": len(policy.wants),
            "groups": [row._asdict() for row in campaign_coverage(policy)[: len(policy.wants) + MAX_SHOWN_CLASSES]],
            "min_items": MIN_ITEMS,
            "max_items": _max_items(policy),
            "items_wanted": policy.wanted_items(job.reward - job.validator_fee),
            "items_submitted": committed_items(history, number),
            "pay_seconds": self._relayer.pay_seconds(number),
            "price_wei": str(policy.price_wei),
            "seconds": self._relayer.commit_end(number) - self._relayer.now,
        }

    async def _admission(self, request: web.Request) -> web.StreamResponse:
        """Return the conditions on which an account may submit, or the reason why it may not."""
        query = _parse(request, AdmissionQuery)
        asking = (parse_address(query.account), query.link_key and parse_address(query.link_key))
        history, campaign = self._relayer.client.history, int(request.match_info["campaign"])
        try:
            async with self._workers:
                admission = await asyncio.to_thread(find_admission, history, campaign, *asking)
        except HydraError as error:
            return web.json_response({"refusal": str(error)})
        invitation = admission.invitation
        return web.json_response(
            {
                "invited": invitation is not None,
                "room": admission.room,
                "min_items": admission.min_items,
            }
        )

    async def _example(self, request: web.Request) -> web.StreamResponse:
        policy = self._relayer.open_campaigns().get(int(request.match_info["campaign"]))
        examples = self._relayer.examples(policy) if policy and policy.view.is_picture else []
        index = int(request.match_info["index"])
        if index >= len(examples):
            raise web.HTTPNotFound(text="Image not found.")
        return web.Response(body=examples[index].image, content_type="image/jpeg")

    async def _upload(self, request: web.Request) -> web.StreamResponse:
        """Receive items and return the values that the contributor must sign, or else the personal data in them."""
        query = _parse(request, UploadQuery)
        account = parse_address(query.account)
        payout = query.payout and parse_address(query.payout)
        policy = self._relayer.open_campaigns().get(query.campaign)
        if policy is None or not item_kind(policy):
            raise RelayRefusedError(f"campaign {query.campaign} is not accepting data through this gateway")
        size = LABEL_BYTES + math.prod(policy.view.content_columns[0].shape)
        body = bytearray()
        with self._turn(request) as subnet:
            try:
                await self._receive(request, subnet, body, size * _max_items(policy))
                async with self._workers:
                    found = _split_items(policy.view, body, size)
                    if item_kind(policy) == "text" and not query.keep_personal_data:
                        flagged = await asyncio.to_thread(_find_personal_data, policy.view, found)
                        if flagged:
                            return web.json_response({"personal_data": flagged})
                    redemption = bytes.fromhex(query.redemption[2:])
                    sender = {"account": account, "payout": payout, "subnet": subnet}
                    draft = await asyncio.to_thread(
                        self._relayer.draft, query.campaign, found, redemption=redemption, **sender
                    )
            finally:
                self._buffered -= Counter({subnet: len(body)})
        self._hold(draft)
        return web.json_response({"id": draft.submission.id, **draft.authorization["message"]})

    def _hold(self, draft: UnsignedUpload) -> None:
        """Keep an upload until it is signed. It replaces its subnet's oldest, but never another subnet's."""
        subnet = draft.submission.subnet
        used = Counter[str]()
        own = [key for key, each in self._drafts.items() if each.submission.subnet == subnet]
        for key in own[: 1 - MAX_PER_SUBNET]:
            self._drafts.pop(key, None)
        for each in self._drafts.values():
            used[each.submission.subnet] += _footprint(each)
        _require_room(used, subnet, _footprint(draft))
        self._drafts[draft.submission.id] = draft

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
        with self._turn(request):
            draft = self._drafts.pop(request.match_info["id"], None)
            if draft is None:
                raise web.HTTPNotFound(text="The upload has expired. Submit it again.")
            signature, permit = bytes.fromhex(query.signature[2:]), bytes.fromhex(query.permit[2:])
            async with self._workers:
                await asyncio.to_thread(self._relayer.accept, draft, signature, permit)
        return web.json_response({})

    async def _status(self, request: web.Request) -> web.StreamResponse:
        submission = self._relayer.submissions.get(request.match_info["id"])
        if submission is None:
            raise web.HTTPNotFound(text="The gateway has no record of this submission.")
        return web.json_response(self._relayer.status(submission))

    @contextlib.contextmanager
    def _turn(self, request: web.Request) -> Iterator[str]:
        """Count a request toward its subnet's limit, and yield the subnet."""
        subnet = client_subnet(request)
        if self._requests[subnet] >= MAX_PER_SUBNET:
            raise web.HTTPTooManyRequests(text="Too many uploads from your network. Try again in a moment.")
        self._requests[subnet] += 1
        try:
            yield subnet
        finally:
            self._requests -= Counter([subnet])


def item_kind(policy: CampaignPolicy) -> str:
    """Return "photo" or "text" if the page can collect a campaign's items, and otherwise ""."""
    view = policy.view
    if view.unchecked_columns or _max_items(policy) < MIN_ITEMS:
        return ""
    if view.is_picture:
        return "photo"
    return "text" if [column.kind for column in view.content_columns] == ["text"] else ""


def _shown_kind(policy: CampaignPolicy) -> str:
    """Like `item_kind`, but "row" for a table, which the page describes although it cannot collect it."""
    return "row" if policy.view.modality == "tabular" else item_kind(policy)


def _max_items(policy: CampaignPolicy) -> int:
    return min(policy.max_items, MAX_UPLOAD_BYTES // (LABEL_BYTES + math.prod(policy.view.content_columns[0].shape)))


def _require_room(used: Counter[str], subnet: str, size: int) -> None:
    if not fits_share(used, subnet, size, MAX_BUFFERED_BYTES):
        raise web.HTTPServiceUnavailable(text="The gateway is busy. Try again in a moment.")


def _split_items(view: RowView, body: bytearray, size: int) -> list[items.Item]:
    if len(body) % size:
        raise RelayRefusedError("the upload ends within an item")
    (column,) = view.content_columns
    names = dict(enumerate(view.class_names))
    found = []
    for start in range(0, len(body), size):
        label = int.from_bytes(body[start : start + LABEL_BYTES], "little")
        cell = bytes(body[start + LABEL_BYTES : start + size])
        if column.kind == "image":
            cell = struct.pack("<HH", *column.shape[:2]) + cell
        cells = {column.name: cell.rstrip(b"\0") if column.kind == "text" else cell}
        if view.class_column:
            cells[view.class_column.name] = names.get(label, "").encode()
        found.append(items.join(cells.get(each.name) for each in view.columns))
    return found


def _find_personal_data(view: RowView, texts: list[items.Item]) -> list[dict[str, Any]]:
    """Return the index and the first finding, masked, of each text that has personal data."""
    unpadded = [view.content(item) for item in texts]
    if sum(map(len, unpadded)) > MAX_TEXT_BYTES:
        raise RelayRefusedError("these texts are too long for one upload", remedy="submit fewer at a time")
    decoded = (text.decode(errors="replace") for text in unpadded)
    findings = (next(personal_data.search(text), None) for text in decoded)
    return [{"index": index, "found": str(finding)} for index, finding in enumerate(findings) if finding]


def _footprint(draft: UnsignedUpload) -> int:
    """Estimate a draft's memory in bytes, including its fixed part."""
    return len(draft.payload) + 8192


def _parse(request: web.Request, kind: type[T]) -> T:
    try:
        return msgspec.convert(dict(request.query), kind, strict=False)
    except msgspec.ValidationError as error:
        raise web.HTTPBadRequest(text=f"Invalid request: {error}") from None
