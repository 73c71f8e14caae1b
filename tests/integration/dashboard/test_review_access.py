"""Only the sponsor can read or change a review on the dashboard."""

from pathlib import Path
from unittest.mock import MagicMock

import aiohttp
import pytest

from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.client.client import Client
from hydra_node.dashboard.reviews import KEY_HEADER, ReviewDesk
from hydra_node.dashboard.server import Dashboard
from hydra_node.roles.sponsor.campaigns.review.ledger import ReviewStore
from hydra_node.roles.sponsor.campaigns.review.submissions import Review
from hydra_node.session.config import Config
from tests.support.reviews import deliver, write_rows

CASES = {
    "the sponsor": ("key", "keystore", {KEY_HEADER: "key"}, 200),
    "a stolen cookie": ("key", "keystore", {}, 403),
    "a guess": ("key", "keystore", {KEY_HEADER: "kéy"}, 403),
    "a shared dashboard": ("", "keystore", {KEY_HEADER: ""}, 403),
    "another wallet": ("key", "elsewhere", {KEY_HEADER: "key"}, 403),
    "another site": ("key", "keystore", {KEY_HEADER: "key", "Origin": "http://127.0.0.1:1"}, 403),
    "DNS rebinding": ("key", "keystore", {KEY_HEADER: "key", "Host": "evil.test", "Origin": "http://evil.test"}, 403),
}


@pytest.mark.parametrize("case", CASES)
async def test_who_can_see_submissions_and_drop_it(tmp_path: Path, case: str) -> None:
    key, keystore, headers, status = CASES[case]
    sponsor = WalletStore(tmp_path / "keystore", kdf=Kdf.LIGHT).new("sponsor", "a long password").address
    rows = write_rows(tmp_path / "rows.jsonl", [{"text": "a private text"}])
    ledger = ReviewStore(tmp_path / "ledger")
    review = Review(deliver(ledger, rows, ".", sponsor=sponsor), ledger)
    session = Client(Config(home=tmp_path, keystore=tmp_path / keystore)).session
    desk = ReviewDesk(ledger, session.wallet_names, key)
    async with Dashboard(MagicMock(), MagicMock(), MagicMock(), desk, "secret").running("127.0.0.1", 0) as port:
        url = f"http://127.0.0.1:{port}"
        cookies = aiohttp.CookieJar(unsafe=True)  # the default jar ignores cookies from IP addresses
        async with aiohttp.ClientSession(url, headers={"Origin": url}, cookie_jar=cookies) as http:
            await (await http.get("/login?secret=secret")).read()
            shown = await (await http.get("/jobs/1/review?submission=1", headers=headers)).text()
            async with http.post("/jobs/1/review", json={"action": "drop", "submission": 1}, headers=headers) as answer:
                assert answer.status == status
    assert ("a private text" in shown) == review.submission(1).is_dropped == (status == 200)
