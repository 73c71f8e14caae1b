"""The dashboard's routes with which a host's owner searches a collection's sentences, and changes one."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web

from hydra_node.campaigns.editing import Sentence
from hydra_node.client.client import Client
from hydra_node.client.collections import HostedCollection
from hydra_node.web.searching import matcher, searchable
from hydra_node.web.server import json_response, parse_query, read_json

PAGE_SENTENCES = 10


class _Selection(msgspec.Struct, forbid_unknown_fields=True):
    search: str = ""
    retired: bool = False
    start: Annotated[int, msgspec.Meta(ge=0)] = 0


class _Change(msgspec.Struct, forbid_unknown_fields=True):
    action: Literal["correct", "retire", "restore"]
    index: int
    text: str = ""
    apply_to_recordings: bool = False


@dataclass(frozen=True)
class SentenceApi:
    """The dashboard's routes for the sentences of the `client`'s collections. Adding some is one of the `actions`.

    `on_change` is called with a collection's number after its recordings have been corrected. It may block.
    """

    client: Client
    on_change: Callable[[int], None]

    def routes(self) -> list[web.RouteDef]:
        path = "/collections/{number:[0-9]{1,18}}/sentences"
        return [web.get(path, self._show), web.post(path, self._change)]

    async def _show(self, request: web.Request) -> web.StreamResponse:
        selection = parse_query(request, _Selection)
        return json_response(await asyncio.to_thread(lambda: _page(self._collection(request).sentences(), selection)))

    async def _change(self, request: web.Request) -> web.StreamResponse:
        change = await read_json(request, _Change)
        await asyncio.to_thread(lambda: self._apply(self._collection(request), change))
        return json_response({})

    def _collection(self, request: web.Request) -> HostedCollection:
        return self.client.collection(int(request.match_info["number"]))

    def _apply(self, collection: HostedCollection, change: _Change) -> None:
        match change.action:
            case "retire":
                collection.retire_sentences([change.index])
            case "restore":
                collection.restore_sentences([change.index])
            case "correct":
                text = " ".join(change.text.splitlines())
                collection.correct_sentence(change.index, text, apply_to_recordings=change.apply_to_recordings)
                if change.apply_to_recordings:
                    self.on_change(collection.number)


def _page(sentences: Sequence[Sentence], selection: _Selection) -> dict[str, Any]:
    """Return a page of the sentences that have all words of a search, in the order of their texts.

    Their indices are shuffled, and a correction gets a new one, whereas its text stays near the old.
    """
    is_found = matcher(selection.search)
    keyed = ((searchable(each.text), each.index, each) for each in sentences if each.is_retired == selection.retired)
    matches = sorted(each for each in keyed if is_found(each[0]))
    start = min(selection.start, max(0, len(matches) - 1) // PAGE_SENTENCES * PAGE_SENTENCES)
    retired = sum(each.is_retired for each in sentences)
    return {
        "sentences": [each for _, _, each in matches[start : start + PAGE_SENTENCES]],
        "start": start,
        "matches": len(matches),
        "offered": len(sentences) - retired,
        "retired": retired,
        "page_size": PAGE_SENTENCES,
    }
