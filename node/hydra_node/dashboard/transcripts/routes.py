"""The dashboard's routes with which a host's owner hears a collection's parts, and decides on their texts."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import msgspec
from aiohttp import web

from hydra_node.campaigns.continuing import takes_uploads
from hydra_node.client.client import Client
from hydra_node.collection import files
from hydra_node.collection.folder import Collection
from hydra_node.collection.part_index import part_index_of
from hydra_node.collection.parts import Part, write_texts
from hydra_node.collection.texts import ORGANIZER, TextState
from hydra_node.dashboard.view import ChainView
from hydra_node.datasets import audio
from hydra_node.hosting.sharing import describe_wait
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.retraining import can_repeat
from hydra_node.web.searching import matcher, searchable
from hydra_node.web.server import json_response, parse_query, read_json

PAGE_PARTS = 10
MAX_RECORDINGS = 50
_LATEST_JOBS = 20


class _Selection(msgspec.Struct, forbid_unknown_fields=True):
    state: TextState = TextState.DISPUTED
    search: str = ""  # in the names of the recordings
    start: Annotated[int, msgspec.Meta(ge=0)] = 0


class _Clip(msgspec.Struct, forbid_unknown_fields=True):
    clip: str


class _Settlement(_Clip, tag="settle", tag_field="action"):
    text: str | None  # None takes the organizer's decision back


class _Removal(msgspec.Struct, forbid_unknown_fields=True, tag="remove", tag_field="action"):
    recording: str


@dataclass(frozen=True)
class TranscriptApi:
    """The dashboard's routes for the parts of the `client`'s collections.

    Attributes:
        client: The host's owner.
        find: Returns the collection with a number, or None if this machine does not host it.
        names: Returns the people's names, by account. It may block.
        on_change: Called with a collection's number after its texts have changed. It may block.
    """

    client: Client
    find: Callable[[int], Collection | None]
    names: Callable[[], Mapping[str, str]]
    on_change: Callable[[int], None]

    def routes(self) -> list[web.RouteDef]:
        path = "/collections/{number:[0-9]{1,18}}/parts"
        return [web.get(path, self._show), web.get(f"{path}/sound", self._sound), web.post(path, self._change)]

    async def _show(self, request: web.Request) -> web.StreamResponse:
        selection = parse_query(request, _Selection)
        return json_response(await asyncio.to_thread(lambda: _page(self._collection(request), selection, self.names())))

    async def _sound(self, request: web.Request) -> web.StreamResponse:
        clip = parse_query(request, _Clip).clip

        def read() -> bytes:
            collection = self._collection(request)
            if not collection.state.has_clip(clip):
                raise web.HTTPNotFound(text="This recording has been withdrawn.")
            return audio.encode(files.read_clip(collection.path, clip))

        return json_response({"wav": await asyncio.to_thread(read)})

    async def _change(self, request: web.Request) -> web.StreamResponse:
        change: _Settlement | _Removal = await read_json(request, _Settlement | _Removal)  # type: ignore[arg-type]  # a union

        def apply() -> None:
            collection = self._collection(request)
            if isinstance(change, _Settlement):
                write_texts(collection, change.clip, {ORGANIZER: change.text})
            else:
                self.client.collection(collection.number).remove_recording(change.recording)
            self.on_change(collection.number)

        await asyncio.to_thread(apply)
        return json_response({})

    def _collection(self, request: web.Request) -> Collection:
        collection = self.find(int(request.match_info["number"]))
        if collection is None:
            raise web.HTTPNotFound(text="This computer has no such collection.")
        return collection


def describe_texts(collection: Collection) -> dict[str, Any]:
    """Return the JSON by which a collection's page knows whether to show the transcripts, and when to load them."""
    state = collection.state
    is_speech = collection.terms.recording_column is not None
    return {
        "text_changes": [len(state.texts.changes), len(state.changes)] if is_speech else None,
        "takes_uploads": takes_uploads(collection),
        "has_spoken_consent": bool(state.spoken_consent),
        "has_free_speech": collection.terms.has_free_speech,
    }


def describe_models(view: ChainView, home: Path) -> dict[str, Any]:
    """Return the JSON that says which models are still to come, and which jobs cannot be repeated."""
    trainings = view.projection.trainings
    waits = ((job, describe_wait(view.history, home, view.wallets, job)) for job in sorted(trainings)[-_LATEST_JOBS:])
    kept = [each.number for each in view.kept_models()[-_LATEST_JOBS:]]

    def run_of(job: int) -> RunFolder | None:
        return view.run_of(job) if job in trainings else None

    return {
        "awaited_models": [(job, wait) for job, wait in waits if wait],
        "forgotten_jobs": [job for job in kept if not can_repeat(home, job, run_of)],
    }


def _page(collection: Collection, selection: _Selection, names: Mapping[str, str]) -> dict[str, Any]:
    index, texts = part_index_of(collection), collection.state.texts
    counts, is_found = index.counts(), matcher(selection.search)
    recordings = {name: each for name, each in counts.recordings.items() if is_found(searchable(name))}
    is_wanted = (lambda part: part.recording in recordings) if selection.search.strip() else None
    found, start, matches = index.page(selection.state, selection.start, PAGE_PARTS, is_wanted)
    authors = [each for each in list(texts.by_author) if each != ORGANIZER and texts.by_author[each]]
    return {
        "counts": dict.fromkeys(TextState, 0) | counts.states,
        "drafted": counts.drafted,
        "has_archive": bool(texts.recordings),
        "recordings": [{"name": name, "counts": each} for name, each in list(recordings.items())[:MAX_RECORDINGS]],
        "more_recordings": max(0, len(recordings) - MAX_RECORDINGS),
        "authors": [
            {"name": names.get(each, ""), "texts": texts.count_by(each), "disputed": counts.disputes[each]}
            for each in authors
        ],
        "parts": [_part(each, names) for each in found],
        "start": start,
        "matches": matches,
        "page_size": PAGE_PARTS,
    }


def _part(part: Part, names: Mapping[str, str]) -> dict[str, Any]:
    given = (each for each in part.transcript.writings if each.text is not None)
    texts = [
        {"name": "You" if each.author == ORGANIZER else names.get(each.author, ""), "text": each.text} for each in given
    ]
    fields = ("clip", "recording", "start", "sentence")
    return {name: getattr(part, name) for name in fields} | {
        "text": part.transcript.text,
        "draft": part.transcript.draft,
        "texts": texts,
        "decision": part.transcript.text if part.transcript.is_settled else None,
    }
