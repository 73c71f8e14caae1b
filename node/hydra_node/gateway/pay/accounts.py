"""The gateway's routes for a visitor's money: see the account, redeem an invitation, and leave with the bond."""

import asyncio
from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any, TypeVar

import msgspec
from aiohttp import web

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.gateway import protocol
from hydra_node.gateway.pay import invitations
from hydra_node.gateway.pay.ledger import PayoutBook

BODY_SECONDS = 20.0
_CACHED_RECEIPTS = 1024

T = TypeVar("T")


class _Redemption(msgspec.Struct):
    secret: Annotated[str, msgspec.Meta(max_length=64)]
    signer: protocol.Address


class _Withdrawal(msgspec.Struct):
    signer: protocol.Address
    payout: protocol.Address
    signature: protocol.Signature


class AccountApi:
    """Serves the accounts in a `ledger`, whether or not the gateway has a job.

    Args:
        client: Chain client with the gateway's wallet, which signs the receipts.
        ledger: The gateway's books.
        why_idle: Returns why a key's browser gets no work, or an empty string.
        trains: Whether the gateway takes jobs, so that a visitor can wait for one.
    """

    def __init__(
        self, client: ChainClient, ledger: PayoutBook, why_idle: Callable[[str], str], *, trains: bool
    ) -> None:
        self._client = client
        self._ledger = ledger
        self._why_idle = why_idle
        self._trains = trains
        self._sign = lru_cache(maxsize=_CACHED_RECEIPTS)(client.sign_message)
        # Anybody can ask. One at a time, they neither use up the threads nor queue for the ledger ahead of a step.
        self._turn = asyncio.Lock()

    def routes(self) -> list[web.AbstractRouteDef]:
        return [
            web.get("/compute/accounts/{signer:0x[0-9a-f]{40}}", self._show),
            web.post("/compute/invitations", self._redeem),
            web.post("/compute/withdrawals", self._withdraw),
        ]

    async def _show(self, request: web.Request) -> web.StreamResponse:
        return await self._answer(request.match_info["signer"])

    async def _redeem(self, request: web.Request) -> web.StreamResponse:
        asked = await _read(request, _Redemption)

        def redeem() -> None:
            with self._ledger.transaction() as db:
                invitations.redeem(db, asked.secret, asked.signer)

        return await self._answer(asked.signer, after=redeem)

    async def _withdraw(self, request: web.Request) -> web.StreamResponse:
        asked = await _read(request, _Withdrawal)

        def withdraw() -> None:
            earlier = self._ledger.statement(asked.signer).account.withdrawals
            text = protocol.withdrawal(self._client.address, earlier, asked.payout)
            if protocol.signer_of(text, asked.signature) != asked.signer:
                raise web.HTTPForbidden(text="This request is outdated or not signed by this device. Try again.")
            self._ledger.withdraw(asked.signer, asked.payout)

        return await self._answer(asked.signer, after=withdraw)

    async def _answer(self, signer: str, after: Callable[[], None] | None = None) -> web.StreamResponse:
        async with self._turn:
            if after is not None:
                await asyncio.to_thread(after)
            return web.json_response(await asyncio.to_thread(self._describe, signer))

    def _describe(self, signer: str) -> dict[str, Any]:
        client = self._client
        statement = self._ledger.statement(signer)
        account = statement.account
        receipt = None
        if account.earned:
            text = protocol.receipt(client.deployment.chain_id, client.escrow.address, signer, account.earned)
            receipt = {"text": text, "signature": f"0x{self._sign(text.encode()).hex()}"}
        return {
            "gateway": client.address.lower(),
            "currency": msgspec.to_builtins(client.currency),
            "trains": self._trains,
            "samples": account.samples,
            "pending_wei": str(statement.pending),
            "locked_wei": str(statement.locked),
            "bond_wei": str(account.bond),
            "sending_wei": str(statement.sending),
            "paid_wei": str(account.paid),
            "min_payout_wei": str(self._ledger.min_payout),
            "invited": statement.is_invited,
            "banned": account.is_banned,
            "leaving": account.is_leaving,
            "withdrawals": account.withdrawals,
            "waiting": self._why_idle(signer),
            "receipt": receipt,
        }


async def _read(request: web.Request, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(await asyncio.wait_for(request.read(), BODY_SECONDS), type=kind)
    except (msgspec.DecodeError, RecursionError, UnicodeError, TimeoutError) as error:
        raise web.HTTPBadRequest(text=f"The request is incomplete or malformed ({error}).") from None
