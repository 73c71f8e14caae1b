"""On Ganache, two contributors without ether get their pay: one with a wallet, and one with only the page's key."""

import contextlib
import json
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from playwright.sync_api import Browser, Page, expect
from sklearn.datasets import load_iris

from harness.lots import to_items
from harness.phone_page import new_phone, open_page, shows, submit
from hydra_node import Client, Config
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import Claimed, Revealed
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.datasets.items import pack
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.table import open_table
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.table_conversion import infer_columns
from tests.browser.gateway.test_photos import wait_for_events
from tests.support.browser import AXE, Background, accessibility_issues, dashboard
from tests.support.browser_wallet import BrowserWallet
from tests.support.gateway import check_layout, phone_browser, running_gateway
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import HYDRA, OFFER, PASSWORD, TERMS, World, quiet, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
TITLE = "Irises"
COLUMNS = ("sepal_length", "sepal_width", "petal_length", "petal_width", "label")
PRICE = 1425 * HYDRA // 1000
PUBLIC_RPC = "https://rpc.example.org"
SIGNATURES = re.compile(r"/data/submissions/\w+\?signature")
ENTER_ROW = """(values) => {
  const label = [...document.querySelectorAll("#fields .check")].find((each) => each.textContent === values[4]);
  document.querySelectorAll("#fields input[type=text]").forEach((input, index) => { input.value = values[index]; });
  label.click();
  document.getElementById("add").click();
}"""
LOCK_WALLET = """() => {
  const [request, unlocked] = [ethereum.request, new Promise((resolve) => { window.unlock = resolve; })];
  ethereum.request = (asked) => unlocked.then(() => request(asked));
}"""
LOSE_NEXT_ANSWER = """() => {
  const send = fetch;
  window.fetch = async (url, options) => {
    const response = await send(url, options);
    if (options?.method !== "POST") return response;
    window.fetch = send;
    throw new TypeError("Failed to fetch");
  };
}"""
Row = Sequence[str]
amount = HYDRA_TOKEN.format


def iris_rows() -> list[Row]:
    iris = load_iris()
    rows = [(*map(str, x), str(iris.target_names[y])) for x, y in zip(iris.data, iris.target, strict=True)]
    return [rows[index] for index in np.random.default_rng(0).permutation(len(rows))]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, kind="ganache")


@contextlib.asynccontextmanager
async def sponsoring(world: World, reference: Sequence[Row]) -> AsyncIterator[Host]:
    file = world.folder / "irises.csv"
    file.write_text("\n".join(map(",".join, [COLUMNS, *reference])))
    async with Host.start(world.folder / "sponsor" / "data") as host:
        await world.validator("validator", str(host.address)).wait_for("staked")
        sponsor = Sponsor(host, world.client("sponsor"), quiet)
        with open_table(file, ReadOptions(), print) as table:
            columns = RowView(infer_columns(table)).columns
            examples = str(await sponsor.add(pack(to_items(table, columns))))
        terms = {"license": "CC0-1.0", "consent": "I measured these myself.", "max_items": 100, "price_wei": PRICE}
        policy = CampaignPolicy(title=TITLE, columns=columns, reference=examples, **terms)
        await sponsor.open_campaign(policy, OFFER, replace(TERMS, price=PRICE))
        yield host


def tap(page: Page, name: str) -> None:
    page.get_by_role("button", name=name).tap()


def enter(page: Page, rows: Sequence[Row]) -> None:
    expect(page.locator("#add")).to_be_visible()
    for count, row in enumerate(rows, 1):
        page.evaluate(ENTER_ROW, row)
        expect(page.locator("#items li")).to_have_count(count)
        expect(page.locator("#fields input[type=text]").first).to_have_value("")


def move_nothing(page: Page) -> None:
    page.get_by_label("Payout address").fill(Wallet.create().address)
    tap(page, "Move the key's pay there")
    shows(page, "#wallet-status", "Nothing to move yet")


def restore(page: Page, backup: Path) -> None:
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_label("Restore key").set_input_files(backup)
    expect(page.locator("#key-address")).to_have_text(json.loads(backup.read_text())["address"])


def submit_with_wallet(page: Page, wallet: BrowserWallet, rows: Sequence[Row]) -> None:
    enter(page, rows)
    check_layout(page, "connect-first")
    tap(page, "Connect Fox")  # above Submit
    expect(page.locator("#paid-to")).to_have_text(wallet.key.address)
    expect(page.locator("#connect-first")).to_be_hidden()
    wallet.declines = {"eth_signTypedData_v4"}
    submit(page, "You have declined this in your wallet")
    wallet.declines = set()
    page.evaluate(LOCK_WALLET)
    submit(page, "Open your wallet")
    page.evaluate("unlock()")
    shows(page, "#data-status", "Thank you")
    page.get_by_text("Where your pay goes").tap()
    tap(page, "Show the token in my wallet")
    check_layout(page, "wallet")


def submit_twice_with_key(page: Page, rows: Sequence[Row], backup: Path) -> None:
    expect(page.locator("#add")).to_be_visible()
    page.evaluate(ENTER_ROW, ("1e308", *rows[0][1:]))
    shows(page, "#add-status", "“sepal_length” is too large")
    enter(page, rows[:12])
    page.route(SIGNATURES, lambda route: route.abort(), times=1)
    submit(page, "Your items are still on this device")
    shows(page, "#data-status", "No answer came")
    submit(page)
    shows(page, "#submitted", "Handed to the validators")
    expect(page.locator("#submitted article")).to_have_count(1)
    expect(page.locator("#unsent")).to_be_hidden()

    enter(page, [*rows[12:], ("510", "35", "140", "2", "setosa"), ("7", "320", "4", "140", "versicolor")])
    submit(page)
    page.get_by_text("Where your pay goes").tap()
    move_nothing(page)
    with page.expect_download() as download:
        tap(page, "Back up key")
    download.value.save_as(backup)


def client_at(world: World, name: str, bootstrap: str) -> Client:
    network = {"rpc": world.chain.rpc_url, "deployment": world.folder / "deployment.json", "bootstrap": [bootstrap]}
    return Client(Config(home=world.folder / name, wallet=name, **network), password=PASSWORD)


def check_dashboard(browser: Browser, world: World, bootstrap: str, page: Page, earned: int) -> None:
    """Compare the sponsor's dashboard with `job show`, and withdraw one of the paid submissions on `page`."""
    campaign = client_at(world, "sponsor", bootstrap).campaign(1)
    status, account = campaign.status(), page.locator("#key-address").inner_text()
    assert len(campaign.review().submissions()) == 3
    assert status.paid_to_validators_wei == status.validator_fee_wei > 0
    with dashboard(world, bootstrap, home="sponsor") as url:
        board = open_page(browser.new_context(), url)
        shows(board, "#campaigns", "41 of")
        board.locator("#campaigns").get_by_role("link", name=TITLE).click()
        shows(board, f"#job-audits tr:has([title='{account}'])", 2 * amount(earned))
        shows(board, "#job-summary", f"Awarded{amount(status.paid_wei - status.validator_fee_wei)}")
        shows(board, "#job-summary", f"Validators' fee{amount(status.validator_fee_wei)}")
        shows(board, "#job-summary", f"Refunded{amount(status.refunded_wei)}")
        board.evaluate(AXE.read_text(encoding="utf-8"))
        assert accessibility_issues(board) == []

        page.evaluate(LOSE_NEXT_ANSWER)
        page.get_by_role("button", name="Take back this data").first.tap()
        tap(page, "Yes, take it back")
        shows(page, "#submitted", "You have withdrawn")
        board.get_by_role("link", name="Review the data").click()
        expect(board.locator("#review-body tbody tr")).to_have_count(2)
        board.get_by_role("link", name="Overview").click()
        shows(board, "#campaigns", "26 of")
        assert (status.items_submitted, campaign.status().items_submitted) == (41, 26)


def test_pay_reaches_a_wallet_and_is_moved_from_a_restored_key_without_ether(world: World) -> None:
    rows, backup, wallet = iris_rows(), world.folder / "hydra-key.json", BrowserWallet()
    world.fund("sponsor", "validator", "gateway")
    chain = world.client("gateway")
    with (
        contextlib.closing(Background()) as background,
        background.entered(sponsoring(world, rows[:100])) as host,
        running_gateway(world, "gateway", str(host.address), "--public-rpc", PUBLIC_RPC) as gateway,
        phone_browser() as browser,
    ):
        with_wallet = open_page(wallet.install(new_phone(browser)), gateway.url)
        submit_with_wallet(with_wallet, wallet, rows[100:114])
        with new_phone(browser) as cleared_later:
            submit_twice_with_key(open_page(cleared_later, gateway.url), rows[114:139], backup)
        wait_for_events(background, chain, Revealed, 3)
        world.rpc.request("evm_increaseTime", OFFER.duration)
        wait_for_events(background, chain, Claimed, 2)

        own_pay = chain.token.balance_of(wallet.key.address)
        shows(with_wallet, "#submitted", f"{amount(own_pay)} paid to {wallet.key.address}")
        shows(with_wallet, "#earnings", f"In your wallet{amount(own_pay)}")
        assert own_pay > 5 * PRICE
        assert {json.loads(text)["primaryType"] for _, text in wallet.asked("eth_signTypedData_v4")} == {"Commit"}
        assert [each["rpcUrls"] for (each,) in wallet.asked("wallet_addEthereumChain")] == [[PUBLIC_RPC]]
        token = {"address": chain.token.address, "symbol": "HYDRA", "decimals": 18}
        assert wallet.asked("wallet_watchAsset") == [{"type": "ERC20", "options": token}]

        keystore = WalletStore(world.folder / "visitor" / "keystore", kdf=Kdf.LIGHT)
        key = keystore.import_key("visitor", json.loads(backup.read_text())["privateKey"], PASSWORD).address
        earned = chain.token.balance_of(key)
        first, second = (each.claimed_wei or 0 for each in client_at(world, "visitor", str(host.address)).submissions())
        assert first + second == earned and min(first, second) > 0

        page = open_page(new_phone(browser), gateway.url)
        page.get_by_text("Where your pay goes").tap()
        restore(page, backup)
        expect(page.locator("#submitted h3")).to_have_text([TITLE, TITLE])
        expect(page.locator("#submitted article")).to_contain_text([f"{amount(each)} paid" for each in (second, first)])
        expect(page.locator(".verdict")).to_have_count(27)
        shows(page, "#earnings", f"Paid for data{amount(earned)}On this browser's key{amount(earned)}")
        latest = page.locator("#submitted article").first
        accepted = latest.locator(".verdict.good").count()
        expect(latest).to_contain_text(f"{accepted} \u00d7 1.425 HYDRA = {amount(accepted * PRICE)}.")
        expect(latest).to_contain_text(f"Less {amount(accepted * PRICE - second)}, because some items were rejected")
        check_layout(page, "restored")

        recipient = Wallet.create().address
        page.get_by_text("Where your pay goes").tap()
        tap(page, "Move my pay to a wallet")
        page.keyboard.type(recipient.lower())
        tap(page, "Move the key's pay there")
        shows(page, "dialog[open]", f"Move {amount(earned)} to this address?{recipient}")
        check_layout(page, "move")
        page.evaluate(LOSE_NEXT_ANSWER)
        tap(page, "Yes, move it")
        shows(page, "#wallet-status", f"{amount(earned)} moved to {recipient}")
        shows(page, "#balances", "On this browser's key0 HYDRA")
        expect(page.locator("#moves li")).to_contain_text([f"{amount(earned)} moved to {recipient}"])
        expect(page.locator("#take-pay")).to_be_hidden()
        move_nothing(page)
        assert [chain.token.balance_of(each) for each in (key, recipient)] == [0, earned]
        assert [world.rpc.balance_of(each) for each in (wallet.key.address, key, recipient)] == [0, 0, 0]

        check_dashboard(browser, world, str(host.address), page, earned)
        another = bytes([7]) * 32
        backup.write_text(json.dumps({"privateKey": f"0x{another.hex()}", "address": Wallet.from_key(another).address}))
        restore(page, backup)
        expect(page.locator("#submissions")).to_be_hidden()
        assert page.page_errors() == with_wallet.page_errors() == []
