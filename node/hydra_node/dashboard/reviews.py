"""The dashboard's routes through which a sponsor looks at a campaign's items, and drops, restores or corrects them."""

import asyncio
from collections.abc import Callable, Container, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum, auto
from typing import Annotated, Any

import msgspec
from aiohttp import web

from hydra_node.collection.entries import Terms
from hydra_node.collection.index import ItemIndex
from hydra_node.collection.review import display
from hydra_node.collection.review.screening import LIMITS, count_unmoderated
from hydra_node.collection.review.submissions import PAGE_ITEMS, Review, ReviewedItem, ReviewedSubmission
from hydra_node.collection.status import ItemState, ItemVerdict
from hydra_node.dashboard.judging import describe_disagreements
from hydra_node.datasets.campaign_manifest import correctable_columns
from hydra_node.ipfs.blocks import Blocks
from hydra_node.web.server import json_response, parse_query, read_json


class _Action(StrEnum):
    DROP = auto()
    RESTORE = auto()
    CORRECT = auto()


class _Change(msgspec.Struct, forbid_unknown_fields=True):
    action: _Action
    submission: int
    items: list[int] | None = None
    reason: str = ItemVerdict.OTHER
    column: str = ""
    value: str = ""


class _Selection(msgspec.Struct, forbid_unknown_fields=True):
    submission: int | None = None
    doubted: bool = False  # the items of all submissions
    disagreements: bool = False  # the pairs of answers on which people disagree
    state: ItemState | None = None
    start: Annotated[int, msgspec.Meta(ge=0)] = 0


@dataclass(frozen=True)
class ReviewApi:
    """The dashboard's routes with which a sponsor browses a campaign's items, and drops, restores or corrects them.

    Attributes:
        index_of: Returns a campaign's items, given its ID, or None if this machine has not fetched it. It may block.
        wallets: Returns the addresses of the local wallets. Only a campaign that one of them sponsors can be reviewed.
        names: Returns the contributors' names, by address.
        on_change: Called with a campaign's ID after each decision about it. It may block.
        blocks: Has the rejected items that a collection does not store.
        groups: Returns a further group of each person who judges answers, by address. It may block.
    """

    index_of: Callable[[int], ItemIndex | None]
    wallets: Callable[[], Container[str]]
    names: Callable[[], Mapping[str, str]]
    on_change: Callable[[int], None] = lambda _campaign: None
    blocks: Blocks | None = None
    groups: Callable[[], Mapping[str, str]] = dict

    def routes(self) -> list[web.RouteDef]:
        path = "/jobs/{job:[0-9]{1,18}}/review"
        return [web.get(path, self._show), web.post(path, self._change)]

    async def _show(self, request: web.Request) -> web.StreamResponse:
        index = await asyncio.to_thread(self._authorize, request)
        selection = parse_query(request, _Selection)
        page = await asyncio.to_thread(self._page, index, selection)
        return json_response(page)

    async def _change(self, request: web.Request) -> web.StreamResponse:
        review = Review(await asyncio.to_thread(self._authorize, request))
        change = await read_json(request, _Change)
        await asyncio.to_thread(_apply, review, change)
        await asyncio.to_thread(self.on_change, int(request.match_info["job"]))
        return web.json_response({})

    def _authorize(self, request: web.Request) -> ItemIndex:
        campaign = int(request.match_info["job"])
        index = self.index_of(campaign)
        if index is None:
            command = f"hydra-node campaign review {campaign}"
            raise web.HTTPNotFound(text=f"This computer has not fetched the data yet. If this lasts, run: {command}")
        if index.collection.state.sponsor not in self.wallets():
            raise web.HTTPForbidden(text="Only a campaign's sponsor can review it.")
        return index

    def _page(self, index: ItemIndex, selection: _Selection) -> dict[str, Any]:
        review, terms = Review(index, self.names(), _blocks=self.blocks), index.collection.terms
        number = selection.submission
        shows_items = number is not None or selection.doubted
        items = review.items(number, state=selection.state, start=selection.start) if shows_items else []
        submissions = [] if shows_items else review.submissions(start=selection.start, count=PAGE_ITEMS)
        if number is not None:
            submissions.append(review.submission(number))
        names = {each.submission: review.name_of(review.submission(each.submission).contributor) for each in items}
        disagreements = selection.disagreements and describe_disagreements(review, self.groups(), selection.start)
        return {
            "has_judgments": terms.has_judgments,
            "disagreements": disagreements,
            "totals": review.totals(),
            "submissions": [_submission(each) | {"name": review.name_of(each.contributor)} for each in submissions],
            "items": [_item(terms, each) | {"name": names[each.submission]} for each in items],
            "has_recordings": terms.has_recordings,
            "classes": {name: column.names for name, column in correctable_columns(terms.columns).items()},
            "page_size": PAGE_ITEMS,
            "unmoderated": count_unmoderated(index),
            "limits": LIMITS if terms.has_texts else "only texts are checked for hate speech and threats",
        }


def _apply(review: Review, change: _Change) -> None:
    match change.action:
        case _Action.DROP:
            review.drop(change.submission, change.items, reason=change.reason)
        case _Action.CORRECT:
            for item in change.items or ():
                review.correct(change.submission, item, change.value, column=change.column)
        case _Action.RESTORE:
            review.restore(change.submission, change.items)


def _submission(submission: ReviewedSubmission) -> dict[str, Any]:
    return asdict(submission) | {
        "paid_wei": str(submission.paid_wei),
        "reasons": display.escape_invisible(submission.reasons),
    }


def _item(terms: Terms, item: ReviewedItem) -> dict[str, Any]:
    return {
        "submission": item.submission,
        "index": item.index,
        "state": item.state,
        "remarks": display.remarks(item),
        "flags": item.flags,
        "is_sensitive": display.is_sensitive(item),
        "cells": display.item_cells(item),
        "correctable": [(name, item.row[name]) for name in correctable_columns(terms.columns) if item.row],
    }
