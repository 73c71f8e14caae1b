"""The dashboard's routes through which a sponsor looks at a campaign's items, and drops, restores or corrects them."""

import asyncio
from collections.abc import Callable, Container, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum, auto
from typing import Annotated, Any

import msgspec
from aiohttp import web

from hydra_node.collection.review import display
from hydra_node.collection.review.delivery import Delivery
from hydra_node.collection.review.ledger import ItemState, ItemVerdict, ReviewLedger
from hydra_node.collection.review.screening import LIMITS, ScreeningKind, unscreened
from hydra_node.collection.review.submissions import PAGE_ITEMS, Review, ReviewedItem, ReviewedSubmission
from hydra_node.datasets.campaign_manifest import correctable_columns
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
    state: ItemState | None = None
    start: Annotated[int, msgspec.Meta(ge=0)] = 0


@dataclass(frozen=True)
class ReviewApi:
    """The dashboard's routes with which a sponsor browses a campaign's items, and drops, restores or corrects them.

    Attributes:
        ledger: The items that this machine has fetched, and the decisions about them.
        wallets: Returns the addresses of the local wallets. Only a campaign that one of them sponsors can be reviewed.
        names: Returns the contributors' names, by address.
        on_change: Called with a campaign's ID after each decision about it. It may block.
        update: Called with a campaign's ID before the `ledger` is read, to bring that up to date. It may block.
    """

    ledger: ReviewLedger
    wallets: Callable[[], Container[str]]
    names: Callable[[], Mapping[str, str]]
    on_change: Callable[[int], None] = lambda _campaign: None
    update: Callable[[int], None] = lambda _campaign: None

    def routes(self) -> list[web.RouteDef]:
        path = "/jobs/{job:[0-9]{1,18}}/review"
        return [web.get(path, self._show), web.post(path, self._change)]

    async def _show(self, request: web.Request) -> web.StreamResponse:
        delivery = await asyncio.to_thread(self._authorize, request)
        selection = parse_query(request, _Selection)
        page = await asyncio.to_thread(self._page, delivery, selection)
        return json_response(page)

    async def _change(self, request: web.Request) -> web.StreamResponse:
        review = Review(await asyncio.to_thread(self._authorize, request), self.ledger)
        change = await read_json(request, _Change)
        await asyncio.to_thread(_apply, review, change)
        await asyncio.to_thread(self.on_change, int(request.match_info["job"]))
        return web.json_response({})

    def _authorize(self, request: web.Request) -> Delivery:
        campaign = int(request.match_info["job"])
        self.update(campaign)
        delivery = self.ledger.delivery(campaign)
        if delivery is None:
            command = f"hydra-node campaign review {campaign}"
            raise web.HTTPNotFound(text=f"This computer has not fetched the data yet. If this lasts, run: {command}")
        if delivery.sponsor not in self.wallets():
            raise web.HTTPForbidden(text="Only a campaign's sponsor can review it.")
        return delivery

    def _page(self, delivery: Delivery, selection: _Selection) -> dict[str, Any]:
        review = Review(delivery, self.ledger, self.names())
        number = selection.submission
        shows_items = number is not None or selection.doubted
        items = review.items(number, state=selection.state, start=selection.start) if shows_items else []
        submissions = [] if shows_items else review.submissions(start=selection.start, count=PAGE_ITEMS)
        if number is not None:
            submissions.append(review.submission(number))
        names = {each.submission: review.name_of(review.submission(each.submission).contributor) for each in items}
        return {
            "totals": review.totals(),
            "submissions": [_submission(each) | {"name": review.name_of(each.contributor)} for each in submissions],
            "items": [_item(delivery, each) | {"name": names[each.submission]} for each in items],
            "has_recordings": delivery.has_recordings,
            "classes": {name: column.names for name, column in correctable_columns(delivery.columns).items()},
            "page_size": PAGE_ITEMS,
            "unmoderated": len(unscreened(delivery, self.ledger, ScreeningKind.MODERATION)),
            "limits": LIMITS if delivery.has_texts else "only texts are checked for hate speech and threats",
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


def _item(delivery: Delivery, item: ReviewedItem) -> dict[str, Any]:
    return {
        "submission": item.submission,
        "index": item.index,
        "state": item.state,
        "remarks": display.remarks(item),
        "flags": item.flags,
        "is_sensitive": display.is_sensitive(item),
        "cells": display.item_cells(item),
        "correctable": [(name, item.row[name]) for name in correctable_columns(delivery.columns) if item.row],
    }
