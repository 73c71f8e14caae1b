"""The HTTP routes under /data/ of a hosted network's page. They act for the person whose link a request shows.

A whole class may tap Submit at once, behind one router. So an upload is written to the disk as it arrives, and waits
there for a worker: overload then costs time, but no memory, and nothing is refused or expires. Each person has one
upload in progress, so a phone that stalls holds up nobody else.
"""

import asyncio
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web

from hydra_node.chain.bindings.events import Committed, Revoked
from hydra_node.gateway.data import uploads
from hydra_node.gateway.data.campaigns import CampaignApi, CampaignNumber, Commitment, read_chunks
from hydra_node.gateway.people.access import REMOVED, HostedPeople, person_of, reload_person
from hydra_node.gateway.people.offers import Offers, first_prompts_cid
from hydra_node.gateway.people.relayer import PeopleRelayer
from hydra_node.gateway.people.store import PersonState
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompt_assignment import PromptAssignment
from hydra_node.web.server import parse_query


class _UploadQuery(msgspec.Struct):
    campaign: CampaignNumber
    keep_personal_data: bool = False


class _WithdrawalQuery(msgspec.Struct):
    campaign: CampaignNumber
    commitment: Commitment


class PeopleDataApi(CampaignApi):
    """The HTTP routes through which the people of a hosted network upload and withdraw data. The host signs for them.

    Args:
        relayer: Submits the uploads to their campaigns.
        offered: Knows what each collection keeps.
        people: The network's people.
        scratch: The folder for the temporary files of uploads that wait for a worker.
    """

    _count_of_person = 1

    def __init__(self, relayer: PeopleRelayer, offered: Offers, people: HostedPeople, scratch: Path) -> None:
        super().__init__(relayer.relayer, relayer)
        self._people_relayer = relayer
        self._offers = offered
        self._book = people.book
        self._first_registry = people.first_registry
        self._scratch = scratch
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)  # by the secret of a link

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes under /data/, including the one that lists a person's submissions."""
        return [*super().routes(), web.get("/data/accounts/{account}", self._account)]

    def _describe_chain(self) -> dict[str, Any]:
        # This page signs nothing. Phones only keep their unsent items under the address, so it must never change.
        return super()._describe_chain() | {"registry": self._first_registry}

    def _describe(self, number: int, policy: CampaignPolicy) -> dict[str, Any]:
        collection = self._people_relayer.collection(number)
        state = collection.state
        return super()._describe(number, policy) | {
            "prompts_cid": first_prompts_cid(state),
            "has_spoken_consent": bool(state.spoken_consent),
            "prompts_version": state.prompt_changes,
            "items_wanted": state.items_wanted,
            "items_submitted": self._offers.kept(collection).total(),
        }

    async def _status(self, request: web.Request) -> web.StreamResponse:
        async with self._readers:
            status = await asyncio.to_thread(
                self._people_relayer.status_of, request.match_info["id"], person_of(request)
            )
        if status is None:
            raise web.HTTPNotFound(text="The gateway has no record of this submission.")
        return web.json_response(status)

    async def _account(self, request: web.Request) -> web.StreamResponse:
        """List the person's submissions on the chain."""
        account = person_of(request).account
        client = self._relayer.client

        def describe() -> list[dict[str, Any]]:
            return [
                {
                    "campaign": each.job_id,
                    "commitment": f"0x{each.commitment.hex()}",
                    "item_count": each.item_count,
                    "time": each.timestamp,
                    "withdrawn": bool(client.history.find(Revoked, submission_id=each.submission_id)),
                }
                for each in client.history.find(Committed, contributor=account, payer=client.address)
            ]

        async with self._readers:
            return web.json_response(await asyncio.to_thread(describe))

    def _reader(self, request: web.Request, campaign: int) -> tuple[str, PromptAssignment]:
        person = person_of(request)
        return person.account, PromptAssignment.of_invitation(person.number - 1, self._book.count())

    async def _admission(self, request: web.Request) -> web.StreamResponse:
        campaign = int(request.match_info["campaign"])
        most_at_once = self._catalog.policy(campaign).max_items
        async with self._readers:
            total = await asyncio.to_thread(self._people_relayer.room, campaign, person_of(request).account)
        return web.json_response({"room": min(most_at_once, total), "total_room": total})

    async def _upload(self, request: web.Request) -> web.StreamResponse:
        """Receive and store items, and return their submission, or else the personal data that was found in them."""
        query, person = parse_query(request, _UploadQuery), person_of(request)
        policy = self._catalog.policy(query.campaign)
        async with self._turns[person.secret]:
            with tempfile.TemporaryFile(dir=self._scratch) as spool:
                async for chunk in read_chunks(request, uploads.max_bytes(policy)):
                    spool.write(chunk)
                async with self._workers:
                    # The upload may have waited for minutes, during which its link was replaced or its person removed.
                    if reload_person(self._book, person).state is PersonState.REMOVED:
                        raise web.HTTPForbidden(text=REMOVED)
                    spool.seek(0)
                    body = bytearray(await asyncio.to_thread(spool.read))
                    found = await self._read_items(
                        query.campaign, policy, body, keep_personal_data=query.keep_personal_data
                    )
                    upload = await asyncio.to_thread(self._people_relayer.submit, query.campaign, found, person)
        return web.json_response({"id": upload.received.commitment, "commitment": f"0x{upload.received.commitment}"})

    async def _withdraw(self, request: web.Request) -> web.StreamResponse:
        query, person = parse_query(request, _WithdrawalQuery), person_of(request)
        commitment = bytes.fromhex(query.commitment[2:])
        async with self._turns[person.secret], self._withdrawing:
            reload_person(self._book, person)
            await asyncio.to_thread(self._people_relayer.withdraw, query.campaign, commitment, person)
        return web.json_response({})
