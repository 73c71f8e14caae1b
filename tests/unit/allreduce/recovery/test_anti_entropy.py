"""A lagging member requests missing entries after a grace period, then retries."""

from types import SimpleNamespace
from typing import cast

from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.options import Options
from hydra_node.allreduce.recovery.anti_entropy import AntiEntropy


def test_requests_are_retried_at_a_constant_interval() -> None:
    asked: list[float] = []
    now = 10.0
    context = SimpleNamespace(incarnation=1, options=Options(), send=lambda *_: asked.append(now))
    own = SimpleNamespace(genesis=b"", height=5, view=SimpleNamespace(number=1))
    current = SimpleNamespace(started=6.0, plan=SimpleNamespace(gather_seconds=0.0))
    slot = SimpleNamespace(round=current, status_fields=lambda _: {})
    others = AntiEntropy(cast(Context, context))
    while now < 30.0:
        others.on_heartbeat()
        others.request_entries("ahead", 6, cast(Log, own), cast(Slot, slot), now)
        now += 0.5
    assert asked == [14.0, 18.0, 22.0, 26.0]
