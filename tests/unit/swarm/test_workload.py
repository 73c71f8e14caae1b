"""LoopWorkload's behavior when the training loop is interrupted mid-step."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from hydra_node import SwarmJob
from hydra_node.swarm.errors import TrainingInterruptedError
from hydra_node.swarm.model import LoopModel
from hydra_node.swarm.ranks import Ranks
from hydra_node.swarm.update import UpdateRule
from hydra_node.swarm.workload import LocalBatch, LoopWorkload


async def test_interrupted_step_cannot_be_checkpointed(monkeypatch: pytest.MonkeyPatch) -> None:
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), lr=0.1)
    model = LoopModel.of(SwarmJob("interrupted", 1, 4), UpdateRule((optimizer,), ()), {}, ())
    workload = LoopWorkload(model, "me", Ranks())

    def stopped(vector: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(model, "adopt", stopped)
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


def test_a_local_batch_is_timed_with_one_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Windows, `perf_counter` and `monotonic` have different origins."""
    monkeypatch.setattr(time, "perf_counter", lambda: time.monotonic() + 1e6)
    batch = LocalBatch(np.arange(4))
    batch.submit(np.zeros(1, np.float32))
    assert 0 <= batch.future.result().telemetry.compute_seconds < 1e3
