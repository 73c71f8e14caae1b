"""The page with wallets that are on another chain, decline or are absent, against a gateway without a chain."""

import contextlib
from collections.abc import Iterator
from unittest.mock import MagicMock

import pytest
from playwright.sync_api import Browser, Error, Page, expect

from harness.phone_page import new_phone, open_page, shows
from hydra_node.chain.amounts import HYDRA_TOKEN, Currency
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.gateway.data.routes import PublicDataApi
from hydra_node.gateway.server import Gateway
from tests.support.browser import Background
from tests.support.browser_wallet import BrowserWallet
from tests.support.gateway import phone_browser

pytestmark = pytest.mark.slow
ADDRESS = "0x2c7536E3605D9C16a7a3D7b1898e529396a65c23"
CHAIN_ID = 84532
SIGN = """async () => {
  const { contributorAddress, signRevocation } = await import("/static/wallet.js");
  const { chain } = await (await fetch("/data/campaigns")).json();
  return signRevocation(chain, { campaign: 1, commitment: `0x${"0".repeat(64)}`, account: contributorAddress() });
}"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with phone_browser() as running:
        yield running


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    client = MagicMock(currency=HYDRA_TOKEN)
    client.deployment.chain_id = CHAIN_ID
    client.submissions.address = client.token.address = ADDRESS
    server = Gateway(PublicDataApi(MagicMock(client=client, open_campaigns=dict)).routes())
    with contextlib.closing(Background()) as background, background.entered(server.running("127.0.0.1", 0)) as port:
        yield f"http://127.0.0.1:{port}/"


def connected(browser: Browser, url: str, wallet: BrowserWallet, *, announces: bool = True) -> Page:
    page = open_page(wallet.install(new_phone(browser), announces=announces), url)
    page.get_by_text("Where your pay goes").tap()
    expect(page.locator("#unconnected")).to_contain_text("could take the key. A wallet of your own prevents this")
    assert wallet.requests == []
    page.get_by_role("button", name="Connect Fox <b>" if announces else "Connect your wallet").tap()
    expect(page.locator("#paid-to")).to_have_text(wallet.key.address)
    return page


def test_a_visitor_learns_what_to_do_about_a_chain_that_the_page_cannot_add(browser: Browser, url: str) -> None:
    wallet = BrowserWallet()
    page = connected(browser, url, wallet)
    with pytest.raises(Error, match=f"ID {CHAIN_ID}. Add it in the wallet's settings"):
        page.evaluate(SIGN)
    wallet.declines.add("wallet_switchEthereumChain")
    with pytest.raises(Error, match="You have declined this in your wallet"):
        page.evaluate(SIGN)


@pytest.mark.parametrize("announces", [True, False])
def test_a_connection_outlasts_a_reload_and_a_lock_and_follows_the_account(
    browser: Browser, url: str, announces: bool
) -> None:
    wallet = BrowserWallet(known_chains={CHAIN_ID}, is_hardware=True)
    page = connected(browser, url, wallet, announces=announces)
    wallet.is_unlocked = False
    page.evaluate("walletEvents.accountsChanged([])")
    page.reload()
    expect(page.locator("#paid-to")).to_have_text(wallet.key.address)
    assert page.evaluate(SIGN)[-2:] in ("1b", "1c")

    wallet.key = Wallet.create()
    with pytest.raises(Error, match="Open the wallet with the account"):
        page.evaluate(SIGN)
    page.evaluate("(address) => walletEvents.accountsChanged([address])", wallet.key.address.lower())
    expect(page.locator("#paid-to")).to_have_text(wallet.key.address)
    page.get_by_text("Where your pay goes").tap()
    page.get_by_role("button", name="Disconnect the wallet").tap()
    expect(page.locator("#paid-to")).to_have_text(page.locator("#key-address").inner_text())
    assert page.page_errors() == []


def test_an_address_is_read_as_it_was_pasted_but_not_with_a_typing_error(browser: Browser, url: str) -> None:
    page = open_page(new_phone(browser), url)
    parse = "async (text) => (await import('/static/wallet.js')).parseAddress(text)"
    for pasted in (f" {ADDRESS}\n", f"\u200e{ADDRESS}", ADDRESS.lower(), ADDRESS.upper(), ADDRESS[2:]):
        assert page.evaluate(parse, pasted) == ADDRESS
    page.get_by_text("Where your pay goes").tap()
    for wrong in ("", ADDRESS[:-1], ADDRESS[:-1] + "4", "0x" + "0" * 40, "ada.eth"):
        page.evaluate("document.getElementById('wallet-status').textContent = ''")
        page.get_by_label("Payout address").fill(wrong)
        page.get_by_role("button", name="Move the key's pay there").tap()
        shows(page, "#wallet-status", "not a valid address")


def test_the_page_rounds_amounts_as_the_commands_do(browser: Browser, url: str) -> None:
    page = open_page(new_phone(browser, locale="en-US"), url)
    show = "async ([wei, currency]) => (await import('/static/format.js')).formatTokens(wei, currency)"
    for currency in (HYDRA_TOKEN, Currency("USDC", 6), Currency("TOK", 3)):
        for wei in (0, 1, 999, 19_999, 1_425_999_999_999_999_999 // 10 ** (18 - currency.decimals), 10**14 - 1):
            shown = page.evaluate(show, [str(wei), {"symbol": currency.symbol, "decimals": currency.decimals}])
            assert shown.replace(",", "") == currency.format(wei)
