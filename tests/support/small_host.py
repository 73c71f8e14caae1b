"""A host's page for what people have given, write and dictate. It has no chain, so it starts at once."""

import contextlib
import secrets
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from aiohttp import web
from playwright.sync_api import BrowserContext, Page

from harness.phone_page import open_page
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collection.entries import Terms
from hydra_node.collection.folder import Collection, Collections
from hydra_node.collection.index import final_index
from hydra_node.datasets import items
from hydra_node.gateway.people.access import AccessApi, HostedPeople
from hydra_node.gateway.people.dictation import DictationApi
from hydra_node.gateway.people.given import GivenApi
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.gateway.people.writing import WritingApi
from hydra_node.gateway.server import Gateway
from hydra_node.ipfs.ipld import unixfs
from tests.support.browser import Background
from tests.support.collections import SPEECH


@dataclass
class SmallHost:
    """The state behind the page. Ada and Bola are its confirmed people, and `models` may get a folder to share."""

    collections: Collections
    book: PeopleStore
    url: str = ""
    models: list[Path] = field(default_factory=list)

    def create(self, title: str = "Stories", **terms: Any) -> Collection:
        names = dict.fromkeys(("network", "sponsor", "license", "consent"), "x")
        number = len(self.collections.all()) + 1
        return self.collections.create(Terms(campaign=number, title=title, **{"columns": SPEECH} | names | terms))

    def give(self, collection: Collection, name: str, **cells: Any) -> int:
        """Store an item as a person's upload, and return the upload's number."""
        found = [items.encode(collection.terms.columns, cells)]
        payload = str(unixfs.cid_of(items.pack(found)))
        return collection.receive(found, self.book.named(name).account, payload, secrets.token_bytes(32)).number

    def open_as(self, phone: BrowserContext, name: str) -> Page:
        """Open a person's link in a new tab."""
        page = open_page(phone, self.book.named(name).link(self.url))
        with page.expect_event("load"):
            page.get_by_role("button", name=f"Yes, I am {name}").tap()
        return page


@contextlib.contextmanager
def small_host(folder: Path) -> Iterator[SmallHost]:
    async def no_campaigns(_request: web.Request) -> web.Response:
        return web.json_response({"chain": {"registry": "x"}, "campaigns": []})

    with contextlib.closing(Background()) as background, PeopleStore.opened(folder / "people.sqlite") as book:
        host = SmallHost(Collections(folder), book)
        book.set_state([book.join(name, 1, 9) for name in ("Ada", "Bola")], PersonState.CONFIRMED)
        dictation = DictationApi(book, lambda: next(iter(host.models), None))
        routes = [
            web.get("/data/campaigns", no_campaigns),
            *GivenApi(host.collections, final_index, book).routes(),
            *WritingApi(host.collections, final_index, book).routes(),
            *dictation.routes(),
        ]
        access = AccessApi(HostedPeople(book, {}.get, Wallet.create(), host.collections))
        with background.entered(Gateway(routes, access=access).running("127.0.0.1", 0)) as port:
            host.url = f"http://127.0.0.1:{port}"
            try:
                yield host
            finally:
                background.run(dictation._stop())
