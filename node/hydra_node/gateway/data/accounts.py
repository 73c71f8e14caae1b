"""The HTTP routes of a public gateway that show what an account has submitted and earned, and that move its pay.

All that they show is public. Apart from the list of moves, it comes from the chain and from the documents that the
chain names. So it needs no signature, is the same in every browser, and outlasts the gateway's record of a submission.
"""

import asyncio
from typing import Annotated, Any

import msgspec
from aiohttp import web

from hydra_node.campaigns.stages import Stage, progress_of
from hydra_node.chain.addresses import parse_address
from hydra_node.chain.bindings.events import Committed, Revoked
from hydra_node.chain.contracts.forwarder import TokenMove
from hydra_node.gateway.data.budget import BudgetedRelayer
from hydra_node.gateway.data.campaigns import MAX_WORKERS
from hydra_node.gateway.data.moves import PayMover
from hydra_node.gateway.data.relayer import describe_result
from hydra_node.protocol.campaigns.documents import download_policy, download_scores, policy_source
from hydra_node.protocol.claims import claimed_by, claimed_for_data, final_result
from hydra_node.web.cache import DocumentCache
from hydra_node.web.server import client_key, parse_query

MAX_MOVES = 8
"""How many moves may wait for their blocks at once. Each holds a thread."""
_Signature = Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-fA-F]{130}\Z")]


class _QuoteQuery(msgspec.Struct):
    recipient: str


class _MoveQuery(_QuoteQuery):
    amount: Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,77}\Z")]
    deadline: Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
    signature: _Signature
    permit: _Signature


class AccountApi:
    """The HTTP routes under /data/accounts/ of a public gateway.

    Args:
        relayer: Follows the chain, and claims the visitors' pay.
        mover: Moves that pay to other addresses.
        documents: Fetches campaigns' titles and scores. Anybody can ask about any campaign, so the relayer must not
            depend on this cache.
    """

    def __init__(self, relayer: BudgetedRelayer, mover: PayMover, documents: DocumentCache) -> None:
        self._relayer = relayer
        self._client = relayer.client
        self._mover = mover
        self._documents = documents
        self._readers = asyncio.Semaphore(MAX_WORKERS)
        self._moves = asyncio.Semaphore(MAX_MOVES)

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes, for the gateway's server."""
        return [
            web.get("/data/accounts/{account}", self._submissions),
            web.get("/data/accounts/{account}/balance", self._balance),
            web.get("/data/accounts/{account}/move", self._quote),
            web.post("/data/accounts/{account}/move", self._move),
        ]

    async def _submissions(self, request: web.Request) -> web.StreamResponse:
        """List all submissions of an account, also those that did not pass through this gateway."""
        account = _account_of(request)

        def describe() -> list[dict[str, Any]]:
            return [self._describe(each) for each in self._client.history.find(Committed, contributor=account)]

        async with self._readers:
            return web.json_response(await asyncio.to_thread(describe))

    def _describe(self, commit: Committed) -> dict[str, Any]:
        policy = self._documents.load(download_policy, *policy_source(self._client.history, commit.job_id)).value
        return {
            "campaign": commit.job_id,
            "title": policy.title if policy else "",
            "commitment": f"0x{commit.commitment.hex()}",
            "item_count": commit.item_count,
            "time": commit.timestamp,
            "is_relayed": commit.payer == self._client.address,
            "status": self._status(commit),
        }

    def _status(self, commit: Committed) -> dict[str, Any]:
        """Return what `Relayer.status` does, for a submission that only the chain knows."""
        history, campaign = self._client.history, commit.job_id
        stage = progress_of(history, commit).stage
        claimed = claimed_by(history, campaign, commit.contributor)
        status: dict[str, Any] = {
            "stage": stage,
            "revoked": bool(history.find(Revoked, submission_id=commit.submission_id)),
            "pay_seconds": self._relayer.pay_seconds(campaign),
            "claimed_wei": str(claimed),  # which is known even after the last peer has dropped the scores
            "currency": msgspec.to_builtins(self._client.currency),
        }
        result = final_result(history, campaign) if stage is Stage.SCORED else None
        if result and (scores := self._documents.load(download_scores, result.evidence_cid).value):
            status |= describe_result(history, scores, commit)
            status["paid"] = claimed > 0 or status["amount_wei"] == "0"
            status["needs_claim"] = not status["paid"] and not self._relayer.will_claim(campaign, commit.contributor)
        return status

    async def _balance(self, request: web.Request) -> web.StreamResponse:
        account = _account_of(request)

        def describe() -> dict[str, Any]:
            return {
                "balance_wei": str(self._client.token.balance_of(account)),
                "data_wei": str(claimed_for_data(self._client.history, account)),
                "moves": [
                    {"nonce": each.nonce, "recipient": each.recipient, "wei": str(each.amount), "time": each.created_at}
                    for each in self._mover.moves_of(account)
                ],
                "currency": msgspec.to_builtins(self._client.currency),
            }

        async with self._readers:
            return web.json_response(await asyncio.to_thread(describe))

    async def _quote(self, request: web.Request) -> web.StreamResponse:
        """Return the values with which the page builds the two messages of a move."""
        owner, recipient = _account_of(request), parse_address(parse_query(request, _QuoteQuery).recipient)
        async with self._readers:
            messages = await asyncio.to_thread(self._mover.quote, owner, recipient, client_key(request))
        move, permit = messages["move"], messages["permit"]
        return web.json_response(
            {
                "amount": str(move["message"]["amount"]),
                **{name: move["message"][name] for name in ("gateway", "nonce", "deadline")},
                "forwarder": move["domain"]["verifyingContract"],
                "permit_domain": permit["domain"],
                "permit_nonce": permit["message"]["nonce"],
            }
        )

    async def _move(self, request: web.Request) -> web.StreamResponse:
        """Move an account's tokens, and answer once the chain has recorded that."""
        query = parse_query(request, _MoveQuery)
        move = TokenMove(_account_of(request), parse_address(query.recipient), int(query.amount), query.deadline)
        signature, permit = bytes.fromhex(query.signature[2:]), bytes.fromhex(query.permit[2:])
        async with self._moves:
            await asyncio.to_thread(self._mover.move, move, signature, permit, client_key(request))
        return web.json_response({})


def _account_of(request: web.Request) -> str:
    return parse_address(request.match_info["account"])
