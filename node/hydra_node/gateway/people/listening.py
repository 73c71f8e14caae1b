"""Lets the confirmed people of a hosted network listen to one another's recordings, and vote on whether to keep each.

`collection.review.votes` has the rules of voting. A vote must show the recording's ticket; see `tickets`.

A listener who hears other words than the sentence can correct it instead. That is a vote to keep the clip, with a text
that the collection stores like any other, and which the next listener is shown.
"""

import asyncio
from enum import StrEnum, auto
from typing import Annotated, Any, NamedTuple

import msgspec
from aiohttp import web

from hydra_node.campaigns import intake, rounds
from hydra_node.chain.events.store import EventStore
from hydra_node.collection import parts
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.review import votes
from hydra_node.collection.state import CollectionState
from hydra_node.collection.status import ItemVerdict, counted_votes, transcript_of
from hydra_node.collection.texts import clean_text
from hydra_node.datasets import audio, items
from hydra_node.datasets.annotations import marks
from hydra_node.errors import HydraError
from hydra_node.gateway.data.campaigns import MAX_WORKERS, PROMPT_SIDE
from hydra_node.gateway.data.previews import preview_row
from hydra_node.gateway.people.access import person_of, reload_person
from hydra_node.gateway.people.letters import special_letters
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.gateway.people.tickets import PLAY_FIRST, TicketSigner
from hydra_node.gateway.people.writing import has_versions_left
from hydra_node.web.server import read_json


class _Action(StrEnum):
    STATUS = auto()
    LISTEN = auto()
    VOTE = auto()


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    action: _Action
    campaign: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    ticket: Annotated[str, msgspec.Meta(max_length=300)] = ""
    verdict: ItemVerdict = ItemVerdict.SKIP
    text: str | None = None  # with a vote to keep: the words that the listener has heard


class ListeningApi:
    """The HTTP route /listening, with which a person checks others' recordings.

    Args:
        history: The chain's events, which tell whether a campaign runs, and what is withdrawn there.
        collections: The host's collections.
        book: The network's people.
    """

    def __init__(self, history: EventStore, collections: Collections, book: PeopleStore) -> None:
        self._history = history
        self._collections = collections
        self._book = book
        self._queue = votes.ListeningQueue()
        self._workers = asyncio.Semaphore(MAX_WORKERS)

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/listening", self._respond)]

    async def _respond(self, request: web.Request) -> web.StreamResponse:
        asked = await read_json(request, _Request)
        async with self._workers:
            return web.json_response(await asyncio.to_thread(self._answer, person_of(request), asked))

    def _answer(self, person: Person, asked: _Request) -> dict[str, Any]:
        person = reload_person(self._book, person)
        collection = self._collections.get(asked.campaign)
        may_listen = collection is not None and person.state is PersonState.CONFIRMED and self._takes_votes(collection)
        if asked.action is _Action.STATUS:
            return {"may_listen": may_listen}
        if collection is None or not may_listen:
            raise HydraError("only people whom the organizer has confirmed can listen, until the campaign ends")
        if asked.action is _Action.VOTE:
            self._vote(collection, person, asked)
            return {}
        intake.take_withdrawals(collection, self._history)
        return self._offer(collection, person)

    def _takes_votes(self, collection: Collection) -> bool:
        terms = collection.terms
        is_running = collection.state.campaigns[-1] in rounds.running_campaigns(self._history, collection)
        return is_running and terms.has_recordings and not terms.has_free_speech  # those clips are heard in `writing`

    def _offer(self, collection: Collection, person: Person) -> dict[str, Any]:
        index = rounds.current_index(self._history, collection)
        held = self._queue.assign(index, person.account)
        read = held and _read_clip(collection.state, held.clip)
        if not (held and read):
            return {}
        [item] = collection.read_intact([read.row])
        if not item:  # its file is damaged, and the listener would otherwise get it again and again
            votes.cast_vote(index, person.account, held.clip, ItemVerdict.SKIP)
            return {}
        terms = collection.terms
        assert terms.recording_column is not None and terms.text_column is not None
        cells = items.parse(terms.columns, item) | {terms.text_column.name: read.shown}
        seconds = len(cells[terms.recording_column.name]) / audio.SAMPLE_RATE
        return {
            "ticket": TicketSigner("vote", person, collection).issue(*held, seconds),
            "cells": preview_row(terms.columns, cells, PROMPT_SIDE),  # which omits groups, such as the speaker's name
            "text": read.shown,
            "letters": special_letters(collection),
        }

    def _vote(self, collection: Collection, person: Person, asked: _Request) -> None:
        account, verdict, state = person.account, asked.verdict, collection.state
        clip, age = TicketSigner("vote", person, collection).read(asked.ticket) or ("", 0)
        read = _read_clip(state, clip)
        if read is None:
            raise votes.not_waiting()
        if verdict is not ItemVerdict.SKIP and age < 0:
            raise HydraError(PLAY_FIRST)
        text = asked.text if verdict is ItemVerdict.KEEP else None
        index = rounds.current_index(self._history, collection)
        found = [each.items[place] for upload, place in state.items_with(clip) if (each := index.get(upload.number))]
        if earlier := votes.vote_on(state, clip, account):
            # If the answer to a vote is lost, the listener sends the text again, perhaps mended.
            is_open = earlier.verdict == ItemVerdict.KEEP and not any(each.is_decided for each in found)
            if text is None or not (is_open and self._queue.is_last(index, account, clip)):
                raise votes.not_waiting()
            _correct(collection, read, account, text)
            return
        if not any(each.needs_votes for each in found):  # others or the sponsor have decided meanwhile
            verdict = ItemVerdict.SKIP
        elif text is not None:
            _correct(collection, read, account, text)
        elif verdict is ItemVerdict.WRONG_WORDS and clean_text(read.shown) != clean_text(read.sentence):
            # A vote against somebody's correction must not drop the clip, or one false text would make others drop it.
            parts.write_texts(collection, clip, {account: read.sentence})
            verdict = ItemVerdict.SKIP
        votes.cast_vote(index, account, clip, verdict)


class _ReadClip(NamedTuple):
    """The file of a recording, its item's `row` and `sentence`, the text that counts, and who has found it right."""

    clip: str
    row: dict[str, Any]
    sentence: str
    shown: str
    confirmed_by: list[str]


def _read_clip(state: CollectionState, clip: str) -> _ReadClip | None:
    column = state.terms.text_column if state.terms else None
    for upload, place in state.items_with(clip):
        if column and (row := upload.rows[place]):
            cast = (each for each in counted_votes(state, upload) if each.item == place)
            listeners = [each.listener for each in cast if each.verdict == ItemVerdict.KEEP]
            shown = transcript_of(state, row, upload.decision_on(place)).text or row[column.name]
            return _ReadClip(clip, row, row[column.name], shown, listeners)
    return None


def _correct(collection: Collection, read: _ReadClip, account: str, text: str) -> None:
    """Store the words that a listener has heard, if the listener or anybody before has found the sentence wrong."""
    is_changed = clean_text(text) != clean_text(read.sentence)
    if is_changed and not marks.remove(clean_text(text)):
        raise HydraError("the text is empty", remedy="write only what is said")
    if not has_versions_left(collection, read.clip, account):
        raise votes.not_waiting()
    if collection.state.texts.of(read.clip).writings:
        parts.write_texts(collection, read.clip, {account: text})
    elif is_changed:  # whoever has found the sentence right disagrees
        parts.write_texts(collection, read.clip, dict.fromkeys(read.confirmed_by, read.sentence) | {account: text})
