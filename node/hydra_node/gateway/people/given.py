"""Show a person what they have given to a host's collections, and let them hear it, withdraw it and undo that.

The answers come from the collections, so they are the same in every browser, and outlast the chain.

An item moves to a new upload when another one of its upload is withdrawn, and a restored backup gives the numbers of
later uploads to other ones. So the page names an item by a *key*, which depends only on its content and its arrival.
Withdrawals stay listed after they are erased or undone. A page that misses one of its own therefore knows that the host
has lost it, and repeats it.
"""

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from enum import StrEnum, auto
from typing import Annotated

import msgspec
from aiohttp import web

from hydra_node.collection import files
from hydra_node.collection.entries import StoredRow
from hydra_node.collection.files import DamagedFileError
from hydra_node.collection.folder import MAX_UNDOS, Collection, Collections
from hydra_node.collection.index import IndexOf
from hydra_node.collection.state import Upload
from hydra_node.collection.status import ItemState, ItemStatus, is_final
from hydra_node.datasets import items
from hydra_node.datasets.campaign_manifest import CheckResult
from hydra_node.datasets.columns import Column
from hydra_node.gateway.data.campaigns import MAX_WORKERS, CampaignNumber
from hydra_node.gateway.data.previews import MAX_CHARACTERS, THUMBNAIL_SIDE, Preview, preview_row
from hydra_node.gateway.people.access import person_of, reload_person
from hydra_node.gateway.people.store import PeopleStore, Person
from hydra_node.web.server import json_response, read_json

_MEDIA = ("audio", "image")
_NOT_FOUND = "The host no longer has this."


class GivenState(StrEnum):
    """What the person who gave an item is told about it."""

    RECEIVED = auto()  # nothing speaks against it so far
    ACCEPTED = auto()
    LEFT_OUT = auto()


class _Item(msgspec.Struct):
    key: str
    cells: list[Preview]  # without recordings and photos
    state: GivenState = GivenState.RECEIVED
    reason: str = ""


class _Upload(msgspec.Struct):
    commitments: list[str]  # by which a page recognizes what it has sent
    items: list[_Item]  # of a withdrawn upload, those that can be brought back
    is_final: bool
    withdrawal: str  # the ID of its withdrawal, or ""
    undo_until: int
    has_no_undo: bool = False  # whether a withdrawal would be final, since so many have been undone


class _Given(msgspec.Struct):
    number: int
    title: str
    media: Sequence[str]  # the kinds of cells that are sent only on request
    uploads: list[_Upload]
    has_media_prompts: bool  # whether people answer pictures or recordings


class _Change(msgspec.Struct, forbid_unknown_fields=True):
    collection: CampaignNumber
    names: Annotated[set[str], msgspec.Meta(min_length=1)]  # the keys of items, or the IDs of withdrawals


class GivenApi:
    """The HTTP routes under /data/given, with which a person lists, hears and withdraws only their own items.

    Args:
        collections: The host's collections.
        index_of: Tells the state of each item.
        book: The network's people.
    """

    def __init__(self, collections: Collections, index_of: IndexOf, book: PeopleStore) -> None:
        self._collections = collections
        self._index_of = index_of
        self._book = book
        self._readers = asyncio.Semaphore(MAX_WORKERS)
        self._changing = asyncio.Lock()  # a change moves items to other uploads, where the next must look for them

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for the gateway's server."""
        return [
            web.get("/data/given", self._list),
            web.get("/data/given/{collection:[0-9]{1,18}}/{key}", self._show),
            web.get("/data/given/{collection:[0-9]{1,18}}/{key}/prompt", self._show_prompt),
            web.post("/data/given/withdraw", self._withdraw),
            web.post("/data/given/undo", self._undo),
        ]

    async def _list(self, request: web.Request) -> web.StreamResponse:
        """Describe all that the person has given, or answer null if that still has the version `known`."""
        person = person_of(request)

        def answer() -> web.Response:
            found = (self._describe(each, person) for each in self._collections.all())
            described = [each for each in found if each.uploads]
            version = _digest(described)
            is_known = request.query.get("known") == version
            return json_response(None if is_known else {"version": version, "collections": described})

        async with self._readers:
            return await asyncio.to_thread(answer)

    def _describe(self, collection: Collection, person: Person) -> _Given:
        terms, state, uploads = collection.terms, collection.state, _uploads_of(collection, person)
        index = self._index_of(collection)
        texts = [column for column in terms.columns if column.kind not in (*_MEDIA, "array")]

        def describe(upload: Upload) -> _Upload:
            names = [f"0x{each}" for each in state.announcements(upload)]
            indexed = index.get(upload.number)
            if indexed is None:
                upload = collection.state.uploads[upload.number]  # which may have been withdrawn just now
                shown = [_Item(_key(upload, row), _texts(texts, row)) for row in collection.withdrawn_rows(upload)]
                return _Upload(names, shown, True, _withdrawal_id(upload), collection.undo_until(upload))
            has_result = is_final(state, indexed.upload, index.ended)
            shown = [
                _Item(_key(upload, row), _texts(texts, row), *_outcome(indexed.upload, item, has_result=has_result))
                for row, item in zip(upload.rows, indexed.items, strict=False)
            ]
            return _Upload(names, shown, has_result, "", 0, has_no_undo=upload.received.undos >= MAX_UNDOS)

        media = sorted({column.kind for column in _media_columns(collection)})
        return _Given(
            collection.number,
            terms.title,
            media,
            [describe(each) for each in uploads],
            bool(_prompt_columns(collection)),
        )

    async def _show(self, request: web.Request) -> web.StreamResponse:
        """Return the recordings and photos of one of the person's items that is not withdrawn."""
        return await self._send_media(request, _media_columns, lambda _, upload: upload.rows)

    async def _show_prompt(self, request: web.Request) -> web.StreamResponse:
        """Return the picture or recording that a withdrawn item has answered, by which the person can tell the item."""
        return await self._send_media(request, _prompt_columns, Collection.withdrawn_rows)

    async def _send_media(
        self,
        request: web.Request,
        columns_of: Callable[[Collection], list[Column]],
        rows_of: Callable[[Collection, Upload], Sequence[StoredRow]],
    ) -> web.StreamResponse:
        number, key = int(request.match_info["collection"]), request.match_info["key"]

        def answer() -> web.Response:
            person, collection = reload_person(self._book, person_of(request)), self._collection(number)
            own, columns = _uploads_of(collection, person), columns_of(collection)
            row = next((row for each in own for row in rows_of(collection, each) if _key(each, row) == key), None)
            if row is None:
                raise web.HTTPNotFound(text=_NOT_FOUND)
            try:
                cells = items.parse(columns, files.to_item(collection.path, columns, row))
            except DamagedFileError:  # whose message names the host's folders
                raise web.HTTPNotFound(text="The host cannot read this. Tell the organizer.") from None
            return json_response(preview_row(columns, cells, THUMBNAIL_SIDE))

        async with self._readers:
            return await asyncio.to_thread(answer)

    async def _withdraw(self, request: web.Request) -> web.StreamResponse:
        return await self._change(request, _withdraw_items)

    async def _undo(self, request: web.Request) -> web.StreamResponse:
        return await self._change(request, _undo_withdrawals)

    async def _change(
        self, request: web.Request, apply: Callable[[Collection, Sequence[Upload], set[str]], None]
    ) -> web.StreamResponse:
        change = await read_json(request, _Change)

        def act() -> None:
            person, collection = reload_person(self._book, person_of(request)), self._collection(change.collection)
            apply(collection, _uploads_of(collection, person), change.names)

        async with self._changing:
            await asyncio.to_thread(act)
        return web.json_response({})

    def _collection(self, number: int) -> Collection:
        collection = self._collections.get(number)
        if collection is None:
            raise web.HTTPNotFound(text=_NOT_FOUND)
        return collection


def _withdraw_items(collection: Collection, own: Sequence[Upload], keys: set[str]) -> None:
    """Withdraw the items with these keys. Keys of items that are gone already are ignored, so this can be repeated."""
    whole = []
    for upload in own:
        chosen = [index for index, row in enumerate(upload.rows) if _key(upload, row) in keys]
        if chosen and len(chosen) < len(upload.rows):
            collection.withdraw_items(upload.number, chosen)
        elif chosen:
            whole.append(upload.number)
    if whole:
        collection.withdraw(whole)


def _undo_withdrawals(collection: Collection, own: Sequence[Upload], ids: set[str]) -> None:
    undoable = [each for each in own if _withdrawal_id(each) in ids and collection.undo_until(each)]
    if not undoable:
        raise web.HTTPNotFound(text=_NOT_FOUND)
    for upload in undoable:
        collection.undo_withdrawal(upload.number)


def _uploads_of(collection: Collection, person: Person) -> list[Upload]:
    return collection.state.given_by(person.account)


def _media_columns(collection: Collection) -> list[Column]:
    return [column for column in collection.terms.columns if column.kind in _MEDIA]


def _prompt_columns(collection: Collection) -> list[Column]:
    return [column for column in _media_columns(collection) if column.name in collection.terms.prompted]


def _texts(columns: Sequence[Column], row: StoredRow) -> list[Preview]:
    cells = preview_row(columns, row, THUMBNAIL_SIDE) if row else []
    return [
        each | {"text": each["text"][:MAX_CHARACTERS] + "…" * (len(each["text"]) > MAX_CHARACTERS)} for each in cells
    ]


def _outcome(upload: Upload, item: ItemStatus, *, has_result: bool) -> tuple[GivenState, str]:
    """Return what a person is told about an item, and the reason. `has_result` is whether no score is still to come."""
    match item.state:
        case ItemState.REJECTED:
            return GivenState.LEFT_OUT, item.reason or upload.findings.rejection
        case ItemState.DROPPED:
            return GivenState.LEFT_OUT, item.reason
        case ItemState.WITHHELD if item.flags:
            return GivenState.LEFT_OUT, ItemState.WITHHELD
        case ItemState.KEPT | ItemState.FLAGGED if has_result and item.result is not CheckResult.UNSCORED:
            return GivenState.ACCEPTED, ""
    return GivenState.RECEIVED, ""


def _key(upload: Upload, row: StoredRow) -> str:
    # With the time in it, a text that is given again on purpose is another item than the one that was withdrawn.
    return _digest([upload.received.time, row])


def _withdrawal_id(upload: Upload) -> str:
    return _digest([upload.received.commitment, upload.withdrawn.time]) if upload.withdrawn else ""


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="deterministic")).hexdigest()[:16]
