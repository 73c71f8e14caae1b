"""A phone reads what a campaign wants, and answers its invitation without giving the gateway the secret."""

import contextlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from hydra_node.protocol.campaigns.item_schema import ItemSchema
from playwright.sync_api import Page, Request, expect

from hydra_node.chain.bindings.events import Committed
from hydra_node.datasets.items import pack
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.coverage import count_reference
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.reading import infer_schema, to_items
from hydra_node.protocol.campaigns.wants import parse_wants
from hydra_node.roles.participant.invitation_links import key_of, new_link
from hydra_node.roles.sponsor.campaigns.inviting import invite
from tests.support.browser import AXE, SCREENSHOTS, Background, accessibility_issues
from tests.support.chain.committee import form_committee
from tests.support.gateway import TIMEOUT_MS, new_phone, open_page, phone_browser, running_gateway
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import HYDRA, OFFER, TERMS, World, quiet, running_world

pytestmark = pytest.mark.slow
INSTRUCTIONS = "Write what you would ask a shop, in your own words. <b>No names.</b>"
CONSENT = "I wrote these myself."
LABELS = ["delivery", "refund"] * 20
REFERENCES = {
    "Questions": [
        "text,label",
        *(f"I have waited {n + 2} days. Where is my {each}?,{each}" for n, each in enumerate(LABELS)),
    ],
    "Orders": ["days,city,label", *(f"{n % 9}.5,{['Lima', 'Pune'][n // 20]},{each}" for n, each in enumerate(LABELS))],
}


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


@contextlib.asynccontextmanager
async def sponsoring(world: World) -> AsyncIterator[Host]:
    """Open a campaign for texts, and one for rows that is by invitation only."""
    async with Host.start(world.folder / "sponsor" / "data") as host:
        sponsor = Sponsor(host, world.client("sponsor"), quiet)
        for title, lines in REFERENCES.items():
            file = world.folder / f"{title}.csv"
            file.write_text("\n".join(lines))
            with open_table(file, ReadOptions(), print) as table:
                schema = ItemSchema(**infer_schema(table))
                found = to_items(table, schema)
            wants = parse_wants(["Refunds: label=refund"], schema)
            is_text = schema.modality == "text"
            policy = CampaignPolicy(
                title=title,
                instructions=INSTRUCTIONS,
                item_schema=schema,
                reference=str(await sponsor.add(pack(schema, found))),
                license="CC0-1.0",
                consent=CONSENT,
                max_items=100,
                price_wei=95 * HYDRA // 10,
                wants=wants,
                reference_counts=count_reference(schema, wants, found),
                languages=("en", "sw") if is_text else (),
            )
            number = await sponsor.open_campaign(policy, OFFER, replace(TERMS, invited_only=not is_text))
            form_committee(sponsor.client, number)
        yield host


def shows(page: Page, selector: str, text: str) -> None:
    expect(page.locator(selector)).to_contain_text(text, timeout=TIMEOUT_MS)


def check_layout(page: Page, name: str) -> None:
    page.evaluate(AXE.read_text(encoding="utf-8"))
    page.screenshot(path=SCREENSHOTS / f"invited-{name}.png", full_page=True)
    assert accessibility_issues(page) == []


def test_a_link_serves_one_phone_up_to_its_cap(world: World) -> None:
    world.fund("sponsor", "gateway")
    sponsor = world.client("sponsor")
    with (
        contextlib.closing(Background()) as background,
        background.entered(sponsoring(world)) as host,
        running_gateway(world, "gateway", str(host.address)) as gateway,
        phone_browser() as browser,
    ):
        link = new_link(1, gateway.url)
        (invitation,) = invite(sponsor, 1, [key_of(link, 1).address], max_items=13, is_link=True)
        requests: list[Request] = []
        phone = new_phone(browser)
        phone.on("request", lambda request: requests.append(request))  # noqa: PLW0108  Playwright takes no built-in
        page = open_page(phone, link)
        shows(page, "#admission", "You are invited for up to 13 items")
        shows(page, "#examples", "Where is my refund?")
        for first in (INSTRUCTIONS, "English, Swahili", "Up to 9.5 HYDRA an item"):
            expect(page.get_by_text(first)).to_be_in_viewport()
        check_layout(page, "first-screen")

        page.get_by_label("Texts, one per line").fill("\n".join(f"Can it come in {n} days?" for n in range(14)))
        page.get_by_role("button", name="Add texts").tap()
        shows(page, "#add-status", "at most 13 items")
        page.get_by_label(CONSENT).check()
        page.get_by_role("button", name="Submit").tap()
        shows(page, "#submitted", "the gateway does the rest. Results and pay in about")
        shows(page, "#campaign-count", "13 of 100")
        check_layout(page, "submitted")
        sponsor.history.refresh()
        assert [each.invitation for each in sponsor.history.find(Committed)] == [invitation.key]
        assert link[-64:] not in str(
            [page.url, *((each.url, each.headers, each.post_data_buffer) for each in requests)]
        )

        other = open_page(new_phone(browser, color_scheme="dark"), link)
        shows(other, "#admission", "used by another account")
        expect(other.get_by_label("Texts, one per line")).to_be_hidden()
        other.get_by_role("button", name="Go on without the invitation").tap()
        shows(other, "#admission", "Only invited contributors earn bonuses. Up to 13 invited items")
        check_layout(other, "stranger")
        other.get_by_label("Campaign").select_option(label="Orders")
        shows(other, "#examples", "city: Lima")
        shows(other, "#admission", "by invitation only")
        check_layout(other, "rows")
