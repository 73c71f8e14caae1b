"""A visitor's wallet signs for the gateway's chain, also if it is on another one or does not announce itself."""

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import MagicMock

import pytest
from playwright.sync_api import Browser, Error, Page, expect

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.gateway.data.routes import DataApi
from hydra_node.gateway.server import Gateway
from tests.support.browser import ANNOUNCE, Background
from tests.support.gateway import new_phone, open_page, phone_browser

pytestmark = pytest.mark.slow
ADDRESS = "0x" + "1" * 40
CHAIN_ID = 84532
SIGNATURE = "0x5167"
USER_REJECTED = 4001
UNKNOWN_CHAIN = 4902
INVALID_PARAMETERS = -32602
INTERNAL_ERROR = -32603
INJECT = "window.ethereum = provider;"
SIGN = """async () => {
  const { contributor } = await import("/static/wallet.js");
  const { chain } = await (await fetch("/data/campaigns")).json();
  const lot = { commitment: `0x${"0".repeat(64)}`, itemCount: 12, invitation: chain.registry, minGuaranteed: 12 };
  return contributor(chain).signCommit(1, { ...lot, minUnchecked: 12, nonce: 0, deadline: 1 });
}"""


@dataclass
class MainnetWallet:
    """A wallet that is on chain 1. With an error code as its `refusal`, it does not switch."""

    refusal: int | None = None
    chain: str = "0x1"

    def answer(self, method: str, params: str) -> str:
        result: Any = None
        match method, json.loads(params):
            case "eth_requestAccounts" | "eth_accounts", _:
                result = [ADDRESS]
            case "eth_chainId", _:
                result = self.chain
            case "wallet_switchEthereumChain", [{"chainId": chain}]:
                if self.refusal:
                    return json.dumps({"error": {"code": self.refusal, "message": "refused"}})
                self.chain = chain
            case "eth_signTypedData_v4", _ if self.chain == hex(CHAIN_ID):
                result = SIGNATURE
            case _:
                return json.dumps({"error": {"code": INVALID_PARAMETERS, "message": "invalid"}})
        return json.dumps({"result": result})


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with phone_browser() as running:
        yield running


@contextlib.contextmanager
def connected(browser: Browser, wallet: MainnetWallet, *, script: str = ANNOUNCE + INJECT) -> Iterator[Page]:
    """Open the page and tap its only button that connects a wallet."""
    client = MagicMock(address=ADDRESS, currency=HYDRA_TOKEN)
    client.deployment.chain_id = CHAIN_ID
    client.submissions.address = ADDRESS
    api = DataApi(MagicMock(client=client, open_campaigns=dict))
    with (
        contextlib.closing(Background()) as background,
        background.entered(Gateway(api.routes()).running("127.0.0.1", 0)) as port,
        new_phone(browser) as phone,
    ):
        phone.expose_function("askTheTest", wallet.answer)
        phone.add_init_script(script)
        page = open_page(phone, f"http://127.0.0.1:{port}/")
        page.get_by_text("Where your pay goes").tap()
        page.get_by_role("button", name="Connect").tap()
        expect(page.locator("#paid-to")).to_have_text(ADDRESS)
        yield page


@pytest.mark.parametrize("refusal", [UNKNOWN_CHAIN, INTERNAL_ERROR])
def test_with_an_unknown_chain_the_visitor_learns_what_to_do(browser: Browser, refusal: int) -> None:
    remedy = f"ID {CHAIN_ID}. Add it in the wallet's settings"
    with connected(browser, MainnetWallet(refusal)) as page, pytest.raises(Error, match=remedy):
        page.evaluate(SIGN)


def test_a_visitor_who_declines_to_switch_is_not_told_to_add(browser: Browser) -> None:
    wallet = MainnetWallet(USER_REJECTED)
    with connected(browser, wallet) as page, pytest.raises(Error, match="User rejected"):
        page.evaluate(SIGN)


def test_a_wallet_that_does_not_announce_itself_stays_connected(browser: Browser) -> None:
    provider, _, _ = ANNOUNCE.partition("const info")
    with connected(browser, MainnetWallet(), script=provider + INJECT) as page:
        page.reload()
        expect(page.locator("#paid-to")).to_have_text(ADDRESS)
        assert page.evaluate(SIGN) == SIGNATURE
