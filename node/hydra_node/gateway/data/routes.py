"""The HTTP routes under /data/ of a public gateway, whose visitors are anonymous and sign with keys of their own.

A submission takes two requests: the upload, which returns the values to sign, and the signature. In between, the upload
stays in memory. That memory is limited, and each IP subnet gets only a share of it.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Annotated, Any
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web
from cachetools import TTLCache

from hydra_node.campaigns.contributing.admission import Admission, find_admission
from hydra_node.chain.addresses import parse_address
from hydra_node.errors import HydraError
from hydra_node.gateway.data import uploads
from hydra_node.gateway.data.budget import BudgetedRelayer, UnsignedUpload, fits_share
from hydra_node.gateway.data.campaigns import CampaignApi, CampaignNumber, Commitment, read_chunks
from hydra_node.protocol.campaigns.invitations import keys_used_by
from hydra_node.protocol.campaigns.prompt_assignment import PromptAssignment, assignment_of
from hydra_node.web.server import client_key, parse_query

MAX_BUFFERED_BYTES = 256 * 2**20
"""The memory for all uploads that are still arriving. Those that await a signature get the same amount again."""
MAX_PER_SUBNET = 4
"""How many uploads and withdrawals of one IP subnet are served at once. The others wait, as when a class taps Submit.
"""
ALLOWANCE_SECONDS = 15.0
"""For how long the gateway remembers what it would pay for. Pages poll, and finding that out takes several requests."""
MAX_ALLOWANCES = 4096
UPLOAD_SECONDS = DRAFT_SECONDS = 300.0
Signature = Annotated[str, msgspec.Meta(pattern=r"\A0x([0-9a-fA-F]{130})?\Z")]


class UploadQuery(msgspec.Struct):
    """The URL parameters of an upload to a public gateway.

    Attributes:
        campaign: The campaign's ID.
        account: The address of the visitor, who will sign the submission.
        redemption: The signature with which the key of an invitation link gives its invitation to that account, if any.
        keep_personal_data: Whether the visitor has chosen to submit texts that seem to contain personal data.
    """

    campaign: int
    account: str
    redemption: Signature = "0x"
    keep_personal_data: bool = False


class AdmissionQuery(msgspec.Struct):
    """The URL parameters that name the anonymous visitor who asks about a campaign. They are not authenticated.

    Attributes:
        account: The visitor's address.
        link_key: The public address of the key in the visitor's invitation link, or "" without such a link.
    """

    account: str
    link_key: str = ""  # the address of an invitation link's key, which is public

    def addresses(self) -> tuple[str, str]:
        """Return `account` and `link_key` as checksummed addresses; an empty key stays empty.

        Raises HydraError if invalid.
        """
        return parse_address(self.account), self.link_key and parse_address(self.link_key)


class SignatureQuery(msgspec.Struct):
    """The URL parameter with a visitor's signature of an earlier upload, which lets the gateway commit it."""

    signature: Signature


class WithdrawalQuery(msgspec.Struct):
    """The URL parameters with which a visitor withdraws a submission: which one it is, and a signature."""

    campaign: CampaignNumber
    account: str
    commitment: Commitment
    signature: Signature


class PublicDataApi(CampaignApi):
    """The HTTP routes through which anonymous visitors of a public gateway upload, sign and withdraw data.

    Args:
        relayer: Submits an upload to its campaign once the visitor has signed it, at the gateway's expense.
        public_rpc: The URL of an endpoint of the chain that visitors' wallets may use, if there is one.
    """

    def __init__(self, relayer: BudgetedRelayer, public_rpc: str = "") -> None:
        super().__init__(relayer, relayer)
        self._budgeted = relayer
        self._public_rpc = public_rpc
        self._allowances = TTLCache[str, dict[object, int | str]](MAX_ALLOWANCES, ALLOWANCE_SECONDS)  # by subnet
        self._drafts = TTLCache[str, UnsignedUpload](MAX_BUFFERED_BYTES, DRAFT_SECONDS, getsizeof=_footprint)
        self._turns = WeakValueDictionary[str, asyncio.Semaphore]()  # of the subnets with requests in progress
        self._buffered: Counter[str] = Counter()

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes under /data/, including the one through which a visitor signs an upload."""
        return [*super().routes(), web.post("/data/submissions/{id}", self._sign)]

    def _describe_chain(self) -> dict[str, Any]:
        return super()._describe_chain() | {"token": self._relayer.client.token.address, "public_rpc": self._public_rpc}

    def _reader(self, request: web.Request, campaign: int) -> tuple[str, PromptAssignment]:
        account, link_key = parse_query(request, AdmissionQuery).addresses()
        return account, assignment_of(self._relayer.client.history, campaign, account, link_key)

    async def _admission(self, request: web.Request) -> web.StreamResponse:
        account, link_key = parse_query(request, AdmissionQuery).addresses()
        history, campaign = self._relayer.client.history, int(request.match_info["campaign"])
        policy = self._relayer.open_campaigns().get(campaign)
        subnet = client_key(request)
        known = self._allowances.setdefault(subnet, {})

        def allowance(found: Admission) -> int | str:
            """Return the number of items that the gateway would pay for, or why it would pay for none."""
            key = (campaign, found.invitation and found.invitation.key, found.room)
            if key not in known:
                try:
                    known[key] = self._budgeted.affordable_items(campaign, found, subnet)
                except uploads.RelayRefusedError as error:
                    known[key] = str(error)
            return known[key]

        def describe() -> dict[str, Any]:
            try:
                found = find_admission(history, campaign, account, link_key, policy=policy)
            except HydraError as error:
                # Whoever has used its link up has finished, and needs no remedy.
                has_finished = link_key in keys_used_by(history, campaign, account)
                return {"invited": True, "room": 0} if has_finished else {"refusal": str(error)}
            room = allowance(found) if policy else found.room
            if isinstance(room, str):
                return {"refusal": room}
            return {
                "invited": found.invitation is not None,
                "room": room,
                "unchecked": min(room, found.unchecked),
                "min_items": found.min_items,
            }

        async with self._readers:
            return web.json_response(await asyncio.to_thread(describe))

    async def _upload(self, request: web.Request) -> web.StreamResponse:
        """Receive items and return the values that the contributor must sign, or else the personal data in them."""
        query = parse_query(request, UploadQuery)
        sender = {"account": parse_address(query.account), "subnet": client_key(request)}
        policy = self._relayer.policy(query.campaign)
        async with self._turn(request), self._received(request, uploads.max_bytes(policy)) as body, self._workers:
            found = await self._read_items(query.campaign, policy, body, keep_personal_data=query.keep_personal_data)
            redemption = bytes.fromhex(query.redemption[2:])
            draft = await asyncio.to_thread(
                self._budgeted.draft, query.campaign, found, redemption=redemption, **sender
            )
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
        subnet, body = client_key(request), bytearray()
        try:
            async with asyncio.timeout(UPLOAD_SECONDS):
                async for chunk in read_chunks(request, limit):
                    _require_room(self._buffered, subnet, len(chunk))
                    self._buffered[subnet] += len(chunk)
                    body += chunk
            yield body
        except TimeoutError:
            raise web.HTTPRequestTimeout(text="The upload stalled. Try again.") from None
        finally:
            self._buffered -= Counter({subnet: len(body)})

    async def _sign(self, request: web.Request) -> web.StreamResponse:
        """Accept a signed upload. After the response, the contributor is no longer needed."""
        query = parse_query(request, SignatureQuery)
        # It takes no turn, or its draft could expire behind the uploads of a whole class.
        async with self._workers:
            # Removed at once, so that a draft is tried with only one signature, and cannot be stored twice.
            draft = self._drafts.pop(request.match_info["id"], None)
            if draft is None:
                raise web.HTTPNotFound(text="The upload has expired. Submit it again.")
            await asyncio.to_thread(self._budgeted.accept, draft, bytes.fromhex(query.signature[2:]))
        self._allowances.pop(draft.submission.subnet, None)
        return web.json_response({})

    async def _withdraw(self, request: web.Request) -> web.StreamResponse:
        query = parse_query(request, WithdrawalQuery)
        account = parse_address(query.account)
        commitment, signature = bytes.fromhex(query.commitment[2:]), bytes.fromhex(query.signature[2:])
        async with self._turn(request), self._withdrawing:
            await asyncio.to_thread(self._relayer.revoke, query.campaign, account, commitment, signature)
        return web.json_response({})

    def _turn(self, request: web.Request) -> asyncio.Semaphore:
        """Return the semaphore for which the requests of one IP subnet queue. The server limits how many can wait."""
        return self._turns.setdefault(client_key(request), asyncio.Semaphore(MAX_PER_SUBNET))


def _require_room(used: Counter[str], subnet: str, size: int) -> None:
    if not fits_share(used, subnet, size, MAX_BUFFERED_BYTES):
        raise web.HTTPServiceUnavailable(text="The gateway is busy. Try again in a moment.")


def _footprint(draft: UnsignedUpload) -> int:
    """Estimate a draft's memory in bytes, including its fixed part."""
    return len(draft.payload) + 8192
