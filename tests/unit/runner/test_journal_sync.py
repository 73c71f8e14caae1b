"""Peers that claim to have a step and never send it cost little time, however many they are."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from hydra_node.runner import journal
from hydra_node.runner.journal import JournalStatus, PeerJournals
from tests.support.training.digits import digits_spec


async def test_a_hundred_stalling_peers_delay_a_step_by_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0

    def a_second_passes() -> bool:
        nonlocal now
        now += 1
        return True

    async def fetch(peer: str) -> str:
        if peer != "honest":
            await asyncio.Event().wait()
        return peer

    monkeypatch.setattr(journal, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(journal, "POLL_SECONDS", 0.001)
    sources = PeerJournals(MagicMock(), "protocol", digits_spec())
    sources.statuses = dict.fromkeys(["honest", *map(str, range(100))], JournalStatus(steps=1))
    sources._spent["honest"] = 1.0  # it has delivered before, so it is asked last
    async with contextlib.aclosing(sources.step_offers(lambda _: True, fetch, a_second_passes)) as offers:
        assert await anext(offers) == "honest"
    assert now <= 10
