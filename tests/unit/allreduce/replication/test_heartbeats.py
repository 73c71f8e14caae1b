"""A lagging member requests missing entries after a grace period, then retries."""

from unittest.mock import Mock

from hydra_node.allreduce.core.messages import Status
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.replication.heartbeats import Heartbeats


def test_requests_are_retried_at_a_constant_interval() -> None:
    asked: list[float] = []
    now = 10.0
    replica = Mock(context=Mock(options=CollectiveOptions(), send=lambda *_: asked.append(now)))
    replica.slot.reduction = Mock(deadlines=Mock(started=6.0), plan=Mock(gather_seconds=0.0))
    replica.status.return_value = Status(incarnation=1, genesis=b"", height=5, view=1)
    heartbeats = Heartbeats(replica, Mock(), Mock())
    while now < 30.0:
        heartbeats._request_entries("ahead", 6, Mock(height=5), now)
        now += 0.5
    assert asked == [14.0, 18.0, 22.0, 26.0]
