"""Lets the confirmed people of a hosted network listen to one another's recordings, and vote on whether to keep each.

The page keeps the votes in a review store like a sponsor's, but stores no recordings for it. The sponsor's `review`
package has the rules of voting, and passes the votes on to the sponsor's own store.

A listener who hears other words than the sentence can correct it instead. That is a vote to keep the clip, with a text
that the collection stores like any other, and which the next listener is shown.
"""

import asyncio
import time
from enum import StrEnum, auto
from typing import Annotated, Any, NamedTuple

import msgspec
from aiohttp import web

from hydra_node.campaigns import intake, rounds
from hydra_node.campaigns.exchange import serve_votes
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.chain.contracts.projection import running_jobs
from hydra_node.chain.enums import Kind
from hydra_node.collection import parts
from hydra_node.collection.folder import Collection
from hydra_node.collection.review import indexing, recording, votes
from hydra_node.collection.review.ledger import ItemVerdict, ReviewLedger
from hydra_node.collection.texts import clean_text
from hydra_node.datasets import items
from hydra_node.errors import HydraError
from hydra_node.gateway.data.campaigns import MAX_WORKERS, PROMPT_SIDE
from hydra_node.gateway.data.previews import preview_row
from hydra_node.gateway.people.access import person_of, reload_person
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.gateway.people.writing import PLAY_FIRST, has_versions_left, special_letters
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import download_policy, policy_source
from hydra_node.web.server import read_json

_LAST_CLIP = """SELECT ticket, verdict, payload, item, is_withdrawn
FROM votes JOIN submissions USING (campaign, submission)
WHERE campaign = ? AND listener = ? ORDER BY assigned_at DESC LIMIT 1"""


class _Action(StrEnum):
    STATUS = auto()
    LISTEN = auto()
    VOTE = auto()


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    action: _Action
    campaign: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    ticket: str = ""
    verdict: ItemVerdict = ItemVerdict.SKIP
    text: str | None = None  # with a vote to keep: the words that the listener has heard


class ListeningApi:
    """The HTTP route /listening, with which a person checks others' recordings.

    Only a host's own page may offer this route, since sponsors accept votes from no other gateway.

    Args:
        host: The page's peer, which fetches the recordings and answers the sponsors.
        client: Chain client that follows the campaigns.
        ledger: Stores the clips to check, and the votes.
        book: The network's people.
    """

    def __init__(self, host: Host, client: ChainClient, ledger: ReviewLedger, book: PeopleStore) -> None:
        self._book = book
        self._host = host
        self._client = client
        self._ledger = ledger
        self._workers = asyncio.Semaphore(MAX_WORKERS)

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/listening", self._respond)]

    async def run(self) -> None:
        """Until canceled, keep the list of recordings to check up to date, and send the votes to sponsors."""
        await serve_votes(self._host, self._client.history, self._ledger)
        await intake.repeat_update(self._update, is_over=lambda: False)

    async def _update(self) -> None:
        history = self._client.history
        for campaign, opened in running_jobs(history).items():
            if opened.kind != Kind.CAMPAIGN or not job_state(history, campaign).started_at:
                continue
            policy = await asyncio.to_thread(download_policy, self._host.ipfs, *policy_source(history, campaign))
            collection = await asyncio.to_thread(self._ledger.collection, campaign)
            delivery = intake.delivery_of(self._client, self._host, campaign, policy, collection)
            if collection and delivery.has_recordings:
                await intake.receive_checks(self._client, self._host, campaign, delivery, self._ledger)
                await asyncio.to_thread(self._record_checks, collection)
        await asyncio.to_thread(self._discard_removed)

    def _record_checks(self, collection: Collection) -> None:
        indexing.index(self._ledger, collection, rounds.running_campaigns(self._client.history, collection))
        recording.record_news(self._ledger, collection, has_votes=True)

    def _discard_removed(self) -> None:
        """Discard the votes of removed people. It is repeated, since a vote may be on its way during a removal."""
        for person in self._book.everybody():
            if person.state is PersonState.REMOVED:
                votes.discard_votes(self._ledger, person.account)

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        asked = await read_json(request, _Request)
        async with self._workers:
            return web.json_response(await asyncio.to_thread(self._answer, person_of(request), asked))

    def _answer(self, person: Person, asked: _Request) -> dict[str, Any]:
        person = reload_person(self._book, person)
        delivery = self._ledger.delivery(asked.campaign)
        history, collection = self._client.history, self._ledger.collection(asked.campaign)
        campaign = rounds.current_campaign(history, collection) if collection else asked.campaign
        is_running = delivery is not None and campaign is not None and not job_state(history, campaign).ended_at
        has_sentences = not (collection and collection.terms.has_free_speech)  # other clips are heard in `writing`
        may_listen = is_running and has_sentences and person.state is PersonState.CONFIRMED
        if asked.action is _Action.STATUS:
            return {"may_listen": may_listen}
        if delivery is None or not may_listen:
            raise HydraError("only people whom the organizer has confirmed can listen, until the campaign ends")
        listener = votes.ClipListener(asked.campaign, person.account)
        if asked.action is _Action.VOTE:
            self._vote(collection, listener, asked)
            return {}
        intake.add_withdrawals(self._ledger, self._client.history, asked.campaign)
        clip = votes.assign_clip(self._ledger, listener)
        if clip is None:
            return {}
        item = delivery.read(clip.payload)[clip.item]
        if not item:  # its file is damaged, and the listener would otherwise get it again and again
            votes.cast_vote(self._ledger, listener, clip.ticket, ItemVerdict.SKIP)
            return {}
        cells = items.parse(delivery.columns, item)
        correctable = {}
        if collection and (read := _read_clip(collection, clip)):
            cells[read.column] = collection.state.texts.of(read.clip).text or read.sentence
            correctable = {"text": cells[read.column], "letters": special_letters(collection)}
        # A preview omits the columns of groups, such as the speaker's name.
        return {"ticket": clip.ticket, "cells": preview_row(delivery.columns, cells, PROMPT_SIDE)} | correctable

    def _vote(self, collection: Collection | None, listener: votes.ClipListener, asked: _Request) -> None:
        held = votes.held_clip(self._ledger, listener)
        verdict = asked.verdict
        if verdict is not ItemVerdict.SKIP and time.time() < votes.earliest_vote(self._ledger, listener, asked.ticket):
            raise HydraError(PLAY_FIRST)
        is_correction = verdict is ItemVerdict.KEEP and asked.text is not None
        if collection and is_correction and (kept := self._kept_last(listener, asked.ticket)):
            _correct(collection, kept, listener.account, asked.text or "")
            return
        if collection and held and held.ticket == asked.ticket:
            if verdict is ItemVerdict.KEEP and asked.text is not None:
                _correct(collection, held, listener.account, asked.text)
            elif verdict is ItemVerdict.WRONG_WORDS and _dispute_correction(collection, held, listener.account):
                verdict = ItemVerdict.SKIP
        votes.cast_vote(self._ledger, listener, asked.ticket, verdict)

    def _kept_last(self, listener: votes.ClipListener, ticket: str) -> votes.AssignedClip | None:
        """Return a ticket's clip if the listener has voted to keep it, and has not asked for another since.

        The answer to that vote was then lost, and the listener sends the text again, perhaps mended.
        """
        for last in self._ledger.read(_LAST_CLIP, *listener):
            if (last["ticket"], last["verdict"]) == (ticket, ItemVerdict.KEEP) and not last["is_withdrawn"]:
                return votes.AssignedClip(ticket, last["payload"], last["item"])
        return None


class _ReadClip(NamedTuple):
    """The file of a recording, its `sentence` and that one's `column`, and the listeners who have found it right."""

    clip: str
    sentence: str
    column: str
    confirmed_by: list[str]


def _read_clip(collection: Collection, assigned: votes.AssignedClip) -> _ReadClip | None:
    sound, text = collection.terms.recording_column, collection.terms.text_column
    upload = next(iter(collection.state.with_payload(assigned.payload)), None)
    row = upload.rows[assigned.item] if upload else None
    if not (sound and text and upload and row):
        return None
    cast = upload.voted.votes if upload.voted else ()
    listeners = [each.listener for each in cast if (each.item, each.verdict) == (assigned.item, ItemVerdict.KEEP)]
    return _ReadClip(row[sound.name], row[text.name], text.name, listeners)


def _dispute_correction(collection: Collection, assigned: votes.AssignedClip, account: str) -> bool:
    """If a listener was shown somebody's correction, store the sentence as the listener's text, and return True.

    A vote against that correction must not drop the clip, or one false text would make honest listeners drop it.
    """
    read = _read_clip(collection, assigned)
    if read is None or collection.state.texts.of(read.clip).text in ("", clean_text(read.sentence)):
        return False
    parts.write_texts(collection, read.clip, {account: read.sentence})
    return True


def _correct(collection: Collection, assigned: votes.AssignedClip, account: str, text: str) -> None:
    """Store the words that a listener has heard, if the listener or anybody before has found the sentence wrong."""
    read = _read_clip(collection, assigned)
    if read is None:
        return
    if not clean_text(text):
        raise HydraError("the text is empty", remedy="write only what is said")
    if not has_versions_left(collection, read.clip, account):
        raise HydraError("this recording is not waiting for your answer", remedy="ask for the next one")
    if collection.state.texts.of(read.clip).writings:
        parts.write_texts(collection, read.clip, {account: text})
    elif clean_text(text) != clean_text(read.sentence):  # whoever has found the sentence right disagrees
        parts.write_texts(collection, read.clip, dict.fromkeys(read.confirmed_by, read.sentence) | {account: text})
