"""Phones without ether or tokens submit real photos and texts, leave, and are paid although the gateway crashes."""

import contextlib
import io
import json
import shutil
import tarfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from playwright.sync_api import Page, expect

from harness.lots import to_items
from harness.phone_page import TIMEOUT_MS, new_phone, open_page, submit
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import BondSettled, Claimed, Committed, Revealed
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.datasets import images, items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import pack
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.gateway.data.uploads import HEADER
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.coverage import count_reference
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from hydra_node.protocol.campaigns.wanted_groups import parse_wants
from hydra_node.protocol.terms import Offer
from tests.support.browser import TITLE, Background
from tests.support.data import require_data
from tests.support.gateway import check_layout, phone_browser, running_gateway
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import HYDRA, TERMS, WINDOW, World, eventually, quiet, running_world

pytestmark = pytest.mark.slow
SHAPE = (48, 48, 3)
OFFER = Offer(reward=200 * HYDRA, validator_fee=20 * HYDRA, duration=2 * WINDOW, window=WINDOW)
CONSENT = "I made these myself."
ORIENTATION, GPS = 0x0112, 0x8825
RECORD_UPLOADS = """
const send = fetch;
window.uploads = [];
window.fetch = (url, options) => (options?.body && uploads.push([...new Uint8Array(options.body)]), send(url, options));
"""


def deal_photos(reference: Path) -> dict[str, list[bytes]]:
    """Write a reference set of two classes, and return ten other photos of each."""
    found: dict[str, list[bytes]] = {}
    with tarfile.open(require_data("real/grocery.tar.gz")) as archive:
        for member in archive:
            name = Path(member.name).parent.name
            if (file := archive.extractfile(member)) and (name in found or len(found) < 2):
                found.setdefault(name, []).append(file.read())
    for name, photos in found.items():
        (reference / name).mkdir(parents=True)
        np.random.default_rng(0).shuffle(photos)
        for index, photo in enumerate(photos[10:70]):
            (reference / name / f"{index}.jpg").write_bytes(photo)
    return {name: photos[:10] for name, photos in found.items()}


def from_camera(photo: bytes) -> bytes:
    """Return a photo as a camera stores it: large, lying on its side, and with a location."""
    exif, file = Image.Exif(), io.BytesIO()
    exif[ORIENTATION], exif[GPS] = 6, {1: "N", 2: (59.0, 20.0, 50.0)}
    images.decode(photo).resize((1200, 1600)).rotate(90, expand=True).save(file, "JPEG", exif=exif, quality=95)
    return file.getvalue()


@contextlib.asynccontextmanager
async def sponsoring(world: World, references: dict[str, Path]) -> AsyncIterator[Host]:
    """Open a campaign for each title and reference set."""
    async with Host.start(world.folder / "sponsor" / "data") as host:
        await world.validator("validator", str(host.address)).wait_for("staked")
        sponsor = Sponsor(host, world.client("sponsor"), quiet)
        for title, path in references.items():
            with open_table(path, ReadOptions(), print) as table:
                image_size = SHAPE[0] if path.is_dir() else None
                view = RowView(infer_columns(table, image_size=image_size))
                found = to_items(table, view.columns)
            reference = str(await sponsor.add(pack(found)))
            wants = parse_wants([f"In season: class={name} +20%" for name in view.class_names[:1]], view)
            terms = {"license": "CC0-1.0", "consent": CONSENT, "max_items": 100}
            terms |= {"wants": wants, "reference_counts": count_reference(view, wants, found)}
            policy = CampaignPolicy(
                title=title, columns=view.columns, reference=reference, price_wei=TERMS.price, **terms
            )
            await sponsor.open_campaign(policy, OFFER, TERMS)
        yield host


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


def wait_for_events(background: Background, client: ChainClient, kind: type[ContractEvent], count: int) -> None:
    def has_all() -> bool:
        client.history.refresh()
        return len(client.history.find(kind)) == count

    background.run(eventually(has_all, f"{count} {kind.__name__} events", 120), 130)


def choose(page: Page, title: str) -> None:
    expect(page.locator("#campaign option")).to_have_count(2, timeout=TIMEOUT_MS)
    page.get_by_label("Campaign").select_option(label=title)


def submit_texts(page: Page, lines: list[str]) -> None:
    choose(page, TITLE)
    page.get_by_label("Texts, one per line").fill("\n".join([*lines, "long " * 300, "Write to ada@example.com"]))
    page.get_by_role("button", name="Add texts").tap()
    expect(page.locator("#add-status")).to_contain_text("is too long")
    check_layout(page, "texts")
    page.get_by_label(CONSENT).check()
    page.get_by_role("button", name="Submit").tap()
    expect(page.get_by_role("dialog")).to_contain_text(f"Item {len(lines) + 1}: e-mail address", timeout=TIMEOUT_MS)
    check_layout(page, "personal-data")
    page.get_by_role("button", name="Leave these items out").tap()
    expect(page.locator("#items li")).to_have_count(len(lines))
    submit(page)


def submit_photos(page: Page, photos: dict[str, list[bytes]]) -> None:
    choose(page, "Groceries")
    for done, (label, originals) in enumerate(photos.items(), 1):
        page.get_by_label("Label of what you add next").select_option(label=label)
        files = [from_camera(photo) if index % 2 else photo for index, photo in enumerate(originals)]
        picked = [{"name": "private.jpg", "mimeType": "image/jpeg", "buffer": file} for file in files]
        page.get_by_label("Pick photos").set_input_files([*picked, {**picked[0], "buffer": b"no photo"}])
        expect(page.locator("#items li")).to_have_count(10 * done, timeout=TIMEOUT_MS)
        expect(page.locator("#add-status")).to_contain_text("is not a photo")
    page.reload()  # as after a phone has discarded the tab for its camera
    expect(page.locator("#items li")).to_have_count(20, timeout=TIMEOUT_MS)
    expect(page.locator("#needed")).to_contain_text("In season")
    expect(page.locator("#needed")).not_to_contain_text("%")  # a stranger earns no bonus
    check_layout(page, "photos")
    page.evaluate(f"() => {{ {RECORD_UPLOADS} }}")
    submit(page)

    # The only body holds labels and upright pixels in their own shape, and has no room for metadata.
    (body,) = page.evaluate("uploads")
    upload = io.BytesIO(bytes(body))
    columns = [Column("image", "image", shape=SHAPE), Column("label", "category", "label", names=tuple(photos))]
    for label, originals in photos.items():
        for index, photo in enumerate(originals):
            _, length = HEADER.unpack(upload.read(HEADER.size))
            cells = items.decode(columns, upload.read(length))
            wanted = images.to_pixels(images.decode(photo), (48, 36, 3) if index % 2 else cells["image"].shape)
            assert cells["label"] == label
            assert np.abs(cells["image"] - wanted.astype(int)).mean() < 6
    assert not upload.read()


def test_a_phone_sees_examples_and_keeps_photos_that_the_gateway_loses(world: World) -> None:
    photos = deal_photos(world.folder / "photos")
    references = dict.fromkeys(["Fruit", "Groceries"], world.folder / "photos")
    world.fund("sponsor", "validator", "gateway")
    client = world.client("gateway")
    with (
        contextlib.closing(Background()) as background,
        background.entered(sponsoring(world, references)) as host,
        running_gateway(world, "gateway", str(host.address)) as gateway,
        phone_browser() as browser,
    ):
        page = open_page(new_phone(browser), gateway.url)
        choose(page, "Groceries")
        expect(page.locator("#examples img")).to_have_count(12, timeout=TIMEOUT_MS)
        page.evaluate("Promise.all([...document.images].map((image) => image.decode()))")
        assert set(page.locator("#examples li").all_inner_texts()[:2]) == set(photos)
        expect(page.get_by_label("Take a photo")).to_be_in_viewport(ratio=1)
        expect(page.locator("#compute")).to_be_hidden()
        expect(page.locator("#trust li").first).to_be_hidden()
        check_layout(page, "first-screen")
        published = page.evaluate("fetch('/data/campaigns').then((response) => response.text())")
        assert world.chain.rpc_url not in published, "the operator's own URL may hold an API key"

        submit_photos(page, photos)
        (first_upload,) = page.evaluate("uploads")
        wait_for_events(background, client, Committed, 1)
        gateway.kill()
        for lost in ("relayed", "store"):
            shutil.rmtree(world.folder / "gateway" / "data" / lost)
        gateway.start()
        page.reload()
        page.get_by_role("button", name="Try again").tap()
        expect(page.locator("#items li")).to_have_count(20)
        page.evaluate(f"() => {{ {RECORD_UPLOADS} }}")
        submit(page)
        assert page.evaluate("uploads") == [first_upload]
        wait_for_events(background, client, Committed, 2)


def test_phones_submit_leave_and_are_paid(world: World) -> None:
    photos = deal_photos(world.folder / "photos")
    plays = require_data("tinyshakespeare.txt")
    lines = list(dict.fromkeys(line.strip() for line in plays.read_text().splitlines() if len(line) > 40))[::40]
    np.random.default_rng(0).shuffle(lines)
    (world.folder / "plays.jsonl").write_text("\n".join(json.dumps({"text": line}) for line in lines[40:240]))
    references = {"Groceries": world.folder / "photos", TITLE: world.folder / "plays.jsonl"}
    world.fund("sponsor", "validator", "gateway")
    client = world.client("gateway")
    before = client.token.balance_of(client.address)
    with (
        contextlib.closing(Background()) as background,
        background.entered(sponsoring(world, references)) as host,
        running_gateway(world, "gateway", str(host.address)) as gateway,
        phone_browser() as browser,
    ):
        phones = [new_phone(browser), new_phone(browser, color_scheme="dark"), new_phone(browser)]
        fresh, repeating, writing = pages = [open_page(phone, gateway.url) for phone in phones]
        assert not fresh.evaluate("isSecureContext")
        for page in pages:
            page.get_by_text("Where your pay goes").tap()
        submit_texts(writing, lines[:20])
        submit_texts(repeating, [*lines[20:39], lines[20]])
        accounts = [page.locator("#paid-to").inner_text() for page in pages]
        submit_photos(fresh, photos)
        gateway.kill()
        for page in pages:
            page.close()

        gateway.start()
        wait_for_events(background, client, Committed, 3)
        wait_for_events(background, client, Revealed, 3)
        gateway.kill()
        gateway.start()
        world.rpc.request("evm_increaseTime", OFFER.duration)
        wait_for_events(background, client, Claimed, 3)
        wait_for_events(background, client, BondSettled, 3)

        pages = [open_page(phone, gateway.url) for phone in phones]
        for page, account in zip(pages, accounts, strict=True):
            expect(page.locator("#submitted")).to_contain_text(f"HYDRA paid to {account}", timeout=TIMEOUT_MS)
            expect(page.locator(".verdict")).to_have_count(20)
            assert page.locator(".verdict.good").count() >= 15
        expect(pages[1].locator(".verdict").last).to_have_text("Rejected: a copy of another item")
        check_layout(pages[0], "verdicts")
        balances = [client.token.balance_of(account) for account in accounts]
        assert sorted(balances) == sorted(event.amount for event in client.history.find(Claimed))
        fees = sum(event.fee for event in client.history.find(Committed))
        assert client.token.balance_of(client.address) == before - fees

        for page in pages:
            page.get_by_text("Where your pay goes").tap()
        with pages[0].expect_download() as download:
            pages[0].get_by_role("button", name="Back up key").tap()
        pages[1].on("dialog", lambda dialog: dialog.accept())
        pages[1].get_by_label("Restore key").set_input_files(download.value.path())
        expect(pages[1].locator("#paid-to")).to_have_text(accounts[0])
        assert (
            Wallet.from_key(bytes.fromhex(json.loads(download.value.path().read_text())["privateKey"][2:])).address
            == accounts[0]
        )
