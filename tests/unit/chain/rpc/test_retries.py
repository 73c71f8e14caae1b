"""Retry timing against an unresponsive node."""

from typing import Any

import pytest

from hydra_node.chain.rpc import retry
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import NoResponseError, RpcUnavailableError
from hydra_node.chain.rpc.http_connection import HttpEndpoint


class Clock:
    """A fake clock that advances only during waits."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.mark.parametrize(("method", "patience"), [("eth_getTransactionReceipt", 3), ("eth_estimateGas", 9)])
def test_slow_node_is_not_flooded_with_retries(monkeypatch: pytest.MonkeyPatch, method: str, patience: int) -> None:
    """The node processes duplicates serially, so the last timeout must cover the earlier attempts too."""
    clock = Clock()
    sent: list[float] = []
    waited: list[float] = []

    def never_answers(self: HttpEndpoint, method: str, params: list[Any], timeout: float) -> None:
        sent.append(clock.now)
        waited.append(timeout)
        clock.now += timeout
        raise NoResponseError("timeout", timed_out=True)

    monkeypatch.setattr(retry, "time", clock)
    monkeypatch.setattr(HttpEndpoint, "attempt", never_answers)
    with pytest.raises(RpcUnavailableError):
        Rpc("http://127.0.0.1:8545").request(method, {})
    assert sent[1] < patience, "a lost request is repeated soon; later if the node must execute a contract for it"
    assert len(sent) <= 4 and max(waited) >= 15
