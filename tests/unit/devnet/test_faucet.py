"""The faucet's rate limits."""

import contextlib
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from aiohttp import web

from hydra_node.devnet.deployer import Deployer
from hydra_node.devnet.faucet import MAX_PER_HOST, MAX_TOTAL, PERIOD_SECONDS, FaucetLimitError, FaucetPayment, admit
from hydra_node.devnet.jsonrpc import RefusalError
from hydra_node.devnet.proxy import ChainProxy


def test_an_account_is_funded_once_per_period() -> None:
    earlier = [FaucetPayment("a", "here", 0)]
    assert admit(earlier, FaucetPayment("a", "there", PERIOD_SECONDS - 1)) is None
    assert admit(earlier, later := FaucetPayment("a", "here", PERIOD_SECONDS)) == [later]


def test_new_accounts_and_hosts_are_limited() -> None:
    earlier = [FaucetPayment(str(n), "here", 0) for n in range(MAX_PER_HOST)]
    with pytest.raises(FaucetLimitError, match="for each machine"):
        admit(earlier, FaucetPayment("new", "here", 1))
    assert admit(earlier, FaucetPayment("new", "there", 1))
    with pytest.raises(FaucetLimitError, match=f"{MAX_TOTAL} accounts a day"):
        admit([FaucetPayment(str(n), str(n), 0) for n in range(MAX_TOTAL)], FaucetPayment("new", "there", 1))


@pytest.mark.parametrize(
    ("pattern", "funded"), [("8.8.8.{}", MAX_PER_HOST), ("2606:4700::{}", MAX_PER_HOST), ("192.168.1.{}", 5)]
)
async def test_a_public_subnet_counts_as_one_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str, funded: int
) -> None:
    monkeypatch.setattr(Deployer, "fund", fund := MagicMock())
    proxy = ChainProxy(MagicMock(), "", tmp_path, MagicMock())

    async def handler(request: web.Request) -> web.Response:
        with contextlib.suppress(RefusalError):
            await proxy._fund(request.path)
        return web.Response()

    for n in range(1, 6):
        await proxy._limit(MagicMock(remote=pattern.format(n), path=f"0x{n:040x}"), handler)
    assert fund.call_count == funded
