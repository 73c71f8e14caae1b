"""Listening on a hosted network's page: invited people vote on others' clips, and learn which of theirs were dropped.

The page keeps a ledger like a sponsor's, without storing any payload for it. `review.votes` has the rules, and
`review.exchange` connects this ledger to the sponsor's.

A request is a JSON text that the visitor's key has signed, so the account that asks is recovered, and never claimed.
"""

import asyncio
from enum import StrEnum, auto
from typing import Annotated, Any

import msgspec
from aiohttp import web

from hydra_node.chain.bindings.events import Committed, InvitationRevoked
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.enums import Kind
from hydra_node.chain.wallet.signatures import recover_signer, recover_typed_data_signer
from hydra_node.datasets import items
from hydra_node.errors import HydraError
from hydra_node.gateway.data.previews import preview_row
from hydra_node.gateway.data.routes import MAX_WORKERS, PROMPT_SIDE, Signature
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT, download_policy, policy_source
from hydra_node.protocol.campaigns.invitations import invitations
from hydra_node.roles.contributor.admission import redemption_message
from hydra_node.roles.sponsor.campaigns.review import intake, votes
from hydra_node.roles.sponsor.campaigns.review.exchange import serve_votes
from hydra_node.roles.sponsor.campaigns.review.ledger import ItemVerdict, ReviewStore

MAX_SHOWN_DROPS = 50


class _Action(StrEnum):
    STATUS = auto()
    LISTEN = auto()
    VOTE = auto()


class _Signed(msgspec.Struct, forbid_unknown_fields=True):
    text: Annotated[str, msgspec.Meta(max_length=1000)]  # a `_Request`
    signature: Signature


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    action: _Action
    registry: str  # names the network, so that the signature is worthless on another
    campaign: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    redemption: Signature = "0x"  # by the key of the visitor's link, as for an upload
    ticket: str = ""
    verdict: ItemVerdict = ItemVerdict.SKIP


class ListeningApi:
    """The route /listening. Only the host's own page may offer it, since sponsors believe no other."""

    def __init__(self, host: Host, client: ChainClient, ledger: ReviewStore) -> None:
        self._host = host
        self._client = client
        self._ledger = ledger
        self._workers = asyncio.Semaphore(MAX_WORKERS)

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/listening", self._respond)]

    async def run(self) -> None:
        """Follow the campaigns that collect recordings, and answer their sponsors, until canceled."""
        await serve_votes(self._host, self._client.history, self._ledger)
        await intake.repeat_update(self._update, is_over=lambda: False)

    async def _update(self) -> None:
        history = self._client.history
        for campaign, opened in running_jobs(history).items():
            if opened.kind != Kind.CAMPAIGN or not job_state(history, campaign).started_at:
                continue
            policy = await asyncio.to_thread(download_policy, self._host.ipfs, *policy_source(history, campaign))
            delivery = intake.delivery_of(self._client, self._host, campaign, policy)
            if delivery.has_recordings:
                await intake.receive_checks(self._client, self._host, delivery, self._ledger)
                await asyncio.to_thread(self._discard_uninvited, campaign)

    def _discard_uninvited(self, campaign: int) -> None:
        history = self._client.history
        revoked = {event.invitation for event in history.find(InvitationRevoked, job_id=campaign)}
        for key in revoked.difference(invitations(history, campaign, revoked)):  # a key can be invited again
            votes.discard_votes(self._ledger, campaign, key)

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        try:
            signed = msgspec.json.decode(await request.read(), type=_Signed)
            asked = msgspec.json.decode(signed.text, type=_Request)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise web.HTTPBadRequest(text=f"Invalid request: {error}") from None
        async with self._workers:
            return web.json_response(await asyncio.to_thread(self._answer, signed, asked))

    def _answer(self, signed: _Signed, asked: _Request) -> dict[str, Any]:
        account = recover_signer(signed.text.encode(), bytes.fromhex(signed.signature[2:]))
        if account is None or asked.registry != self._client.submissions.address:
            raise HydraError("the request is not signed for this network", remedy="reload the page")
        delivery = self._ledger.delivery(asked.campaign)
        listener = self._find_listener(asked, account) if delivery else None
        if asked.action is _Action.STATUS:
            return {"may_listen": listener is not None, "dropped": self._dropped(asked.campaign, account)}
        if delivery is None or listener is None:
            raise HydraError("only invited people can listen, and only until the campaign ends")
        if asked.action is _Action.VOTE:
            votes.cast_vote(self._ledger, listener, asked.ticket, asked.verdict)
            return {}
        clip = votes.assign_clip(self._ledger, listener)
        if clip is None:
            return {}
        payload = self._host.ipfs.cat(Cid.parse(clip.payload), items.MAX_PAYLOAD_BYTES, timeout=FETCH_TIMEOUT)
        cells = items.parse(delivery.columns, items.unpack(payload)[clip.item])
        # A preview omits the columns of groups, such as the speaker's name.
        return {"ticket": clip.ticket, "cells": preview_row(delivery.columns, cells, PROMPT_SIDE)}

    def _find_listener(self, asked: _Request, account: str) -> votes.ClipListener | None:
        """Return the account as a listener, or None if it has no invitation or the campaign has ended.

        The account's first invitation counts, so that it cannot vote again with a second one.
        """
        history, campaign = self._client.history, asked.campaign
        keys = [each.invitation for each in history.find(Committed, job_id=campaign, contributor=account)] + [account]
        message = redemption_message(self._client, campaign, account)
        if link_key := recover_typed_data_signer(message, bytes.fromhex(asked.redemption[2:])):
            keys.append(link_key)
        own = [each for each in invitations(history, campaign, keys).values() if each.contributor in ("", account)]
        is_running = not job_state(history, campaign).ended_at
        return votes.ClipListener(campaign, own[0].key, account) if own and is_running else None

    def _dropped(self, campaign: int, account: str) -> list[dict[str, Any]]:
        """Return the latest of an account's clips that listeners or the sponsor have dropped, each with the reason."""
        query = """SELECT submission, item, drop_reason FROM reviewed WHERE campaign = ? AND contributor = ?
            AND state = 'dropped' AND NOT is_withdrawn ORDER BY submission DESC, item LIMIT ?"""
        return [
            {"commitment": f"0x{commit.commitment.hex()}", "item": item, "reason": reason}
            for submission, item, reason in self._ledger.read(query, campaign, account, MAX_SHOWN_DROPS)
            for commit in self._client.history.find(Committed, submission_id=submission)
        ]
