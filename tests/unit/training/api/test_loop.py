"""LoopWorkload's behavior when the training loop is interrupted mid-step."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from hydra_node.training.api.loop import LoopWorkload, TrainingInterruptedError
from hydra_node.training.api.replica import Replica


async def test_interrupted_step_cannot_be_checkpointed(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), lr=0.1))
    workload = LoopWorkload(replica, "equal", 4)

    def stopped(vector: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(replica, "load", stopped)
    start: Any = SimpleNamespace(record=SimpleNamespace(step=0, samples=(1,)), vector=None)
    applying = asyncio.ensure_future(workload.apply(start))
    await asyncio.sleep(0)
    with pytest.raises(KeyboardInterrupt):
        workload.next_local_batch()
    applying.cancel()
    copying = asyncio.ensure_future(workload.state())
    await asyncio.sleep(0)
    workload.end()
    assert workload.next_local_batch() is None
    with pytest.raises(TrainingInterruptedError):
        await copying
