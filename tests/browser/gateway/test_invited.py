"""A phone reads what a campaign wants, and answers its invitation without giving the gateway the secret."""

import contextlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from playwright.sync_api import Request, expect

from harness.lots import to_items
from harness.phone_page import new_phone, open_page, shows
from hydra_node.campaigns.invitation_links import invitation_key, new_invitation_link
from hydra_node.campaigns.invitations import invite
from hydra_node.chain.bindings.events import Committed
from hydra_node.datasets.items import pack
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.coverage import count_reference
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from hydra_node.protocol.campaigns.wanted_groups import parse_wants
from tests.support.browser import Background
from tests.support.chain.committee import form_committee
from tests.support.gateway import check_layout, phone_browser, running_gateway
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import HYDRA, OFFER, TERMS, World, quiet, running_world

pytestmark = pytest.mark.slow
INSTRUCTIONS = "Write what you would ask a shop, in your own words. <b>No names.</b>"
TAP_AND_TYPE = "(button, text) => { button.click(); document.querySelector('#fields textarea').value += text; }"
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
                view = RowView(infer_columns(table))
                found = to_items(table, view.columns)
            wants = parse_wants(["Refunds: label=refund"], view)
            is_text = view.modality == "text"
            policy = CampaignPolicy(
                title=title,
                instructions=INSTRUCTIONS,
                columns=view.columns,
                reference=str(await sponsor.add(pack(found))),
                license="CC0-1.0",
                consent=CONSENT,
                max_items=100,
                price_wei=95 * HYDRA // 10,
                wants=wants,
                reference_counts=count_reference(view, wants, found),
                languages=("en", "sw") if is_text else (),
            )
            number = await sponsor.open_campaign(
                policy, OFFER, replace(TERMS, price=policy.price_wei, invited_only=not is_text)
            )
            form_committee(sponsor.client, number)
        yield host


def test_a_link_serves_one_phone_up_to_its_cap(world: World) -> None:
    world.fund("sponsor", "gateway")
    sponsor = world.client("sponsor")
    with (
        contextlib.closing(Background()) as background,
        background.entered(sponsoring(world)) as host,
        running_gateway(world, "gateway", str(host.address)) as gateway,
        phone_browser() as browser,
    ):
        link = new_invitation_link(1, gateway.url)
        (invitation,) = invite(sponsor, 1, [invitation_key(link, 1).address], max_items=13, is_link=True)
        requests: list[Request] = []
        phone = new_phone(browser)
        phone.on("request", lambda request: requests.append(request))  # noqa: PLW0108  Playwright takes no built-in
        page = open_page(phone, link)
        shows(page, "#admission", "You are invited. This pay is guaranteed for up to 13 items")
        shows(page, "#examples", "Where is my refund?")
        for first in (INSTRUCTIONS, "English, Swahili", "9.5 HYDRA for each item"):
            expect(page.get_by_text(first)).to_be_in_viewport()
        check_layout(page, "invited")

        page.get_by_label("Texts, one per line").fill("\n".join(f"Can it come in {n} days?" for n in range(14)))
        page.get_by_role("button", name="Add texts").tap()
        shows(page, "#add-status", "Choose a label first")
        page.get_by_label("Label of what you add next").select_option(label="delivery")
        page.get_by_role("button", name="Add texts").evaluate(TAP_AND_TYPE, "Typed meanwhile")
        shows(page, "#add-status", "at most 13 items")
        expect(page.get_by_label("Texts, one per line")).to_have_value("Can it come in 13 days?\nTyped meanwhile")

        # Consent lapses when others take a part of the guarantee.
        page.get_by_label(CONSENT).check()
        smaller = {"invited": False, "room": 13, "unchecked": 0, "min_items": 1}
        page.route("**/admission?*", lambda route: route.fulfill(json=smaller))
        shows(page, "#admission", "falls to 0")
        assert not page.get_by_label(CONSENT).is_checked()
        page.unroute("**/admission?*")
        shows(page, "#admission", "You are invited")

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
        shows(other, "#admission", "If you submit now, this pay is guaranteed for up to 87 items")
        check_layout(other, "stranger")
        other.get_by_label("Campaign").select_option(label="Orders")
        shows(other, "#examples", "Lima")
        shows(other, "#admission", "by invitation only")
        check_layout(other, "rows")
