"""Only the sponsor can read or change a review on the dashboard."""

from pathlib import Path

import aiohttp
import pytest

from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.client.client import Client
from hydra_node.dashboard.reviews import ReviewApi
from hydra_node.session.config import Config
from tests.support.dashboards import WITH_KEY, chainless_dashboard
from tests.support.reviews import deliver, write_rows

CASES = {
    "the sponsor": ("keystore", WITH_KEY, 200),
    "no key": ("keystore", {}, 401),
    "another wallet": ("elsewhere", WITH_KEY, 403),
    "another site": ("keystore", WITH_KEY | {"Origin": "http://127.0.0.1:1"}, 403),
    "DNS rebinding": ("keystore", WITH_KEY | {"Host": "evil.test", "Origin": "http://evil.test"}, 403),
}


@pytest.mark.parametrize("case", CASES)
async def test_who_can_see_submissions_and_drop_it(tmp_path: Path, case: str) -> None:
    keystore, headers, status = CASES[case]
    sponsor = WalletStore(tmp_path / "keystore", kdf=Kdf.LIGHT).new("sponsor", "a long password").address
    rows = write_rows(tmp_path / "rows.jsonl", [{"text": "a private text"}])
    delivered = deliver(tmp_path, rows, ".", sponsor=sponsor)
    review = delivered.review
    session = Client(Config(home=tmp_path, keystore=tmp_path / keystore)).session
    changed: list[int] = []
    desk = ReviewApi({1: delivered.index}.get, session.wallet_names, dict, changed.append)
    async with chainless_dashboard(tmp_path, desk).running("127.0.0.1", 0) as port:
        url = f"http://127.0.0.1:{port}"
        async with aiohttp.ClientSession(url, headers={"Origin": url}) as http:
            shown = await (await http.get("/jobs/1/review?submission=1", headers=headers)).text()
            async with http.post("/jobs/1/review", json={"action": "drop", "submission": 1}, headers=headers) as answer:
                assert answer.status == status
    assert ("a private text" in shown) == review.submission(1).is_dropped == (changed == [1]) == (status == 200)
