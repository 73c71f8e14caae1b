"""`TimeWarp` advances each local chain to the end of a window, and no further."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from examples.demo import time_warp
from examples.demo.time_warp import TimeWarp
from examples.demo.waiting import wait_until
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.devnet.chains import ChainNotInstalledError, ChainSpec, launch
from tests.support.chain.backends import BACKENDS

WINDOW = 500
FAR = 100
"""Seconds: less than a window, more than the test takes."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", BACKENDS)
async def test_completed_window_is_skipped(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        chain = launch(ChainSpec(kind, block_time=1), tmp_path / "log")
    except ChainNotInstalledError as missing:
        pytest.skip(str(missing))
    with chain:
        rpc = Rpc(chain.rpc_url)
        end = chain_time(rpc) + WINDOW
        client = SimpleNamespace(rpc=rpc, history=SimpleNamespace(refresh=lambda: None))
        monkeypatch.setattr(TimeWarp, "skippable_deadlines", lambda _self: iter([end]))
        turning = asyncio.create_task(TimeWarp(cast(ChainClient, client), 1).run())
        reached = await wait_until(rpc, end, 60)
        later = await wait_until(rpc, reached + 3, 60)
        turning.cancel()
        assert end <= reached <= later < end + FAR


@pytest.mark.slow
async def test_advance_is_repeated_after_a_reorg(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_warp, "CONFIRM_SECONDS", 2.0)
    with launch(ChainSpec("embedded", block_time=1), tmp_path / "log") as chain:
        rpc, undone = Rpc(chain.rpc_url), ["evm_increaseTime"]
        end, ask = chain_time(rpc) + WINDOW, rpc.request

        def request(method: str, *arguments: Any) -> Any:
            return undone.pop() if method in undone else ask(method, *arguments)

        monkeypatch.setattr(rpc, "request", request)
        client = SimpleNamespace(rpc=rpc, history=SimpleNamespace(refresh=lambda: None))
        monkeypatch.setattr(TimeWarp, "skippable_deadlines", lambda _self: iter([end]))
        turning = asyncio.create_task(TimeWarp(cast(ChainClient, client), 1).run())
        assert end <= await wait_until(Rpc(chain.rpc_url), end, 60) < end + FAR
        turning.cancel()
