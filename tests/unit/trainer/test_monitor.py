"""A trainer keeps waiting for its reward through an RPC outage."""

import asyncio
import selectors
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from hydra_node.chain.bindings.events import JobUpdated
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.events import Listener
from hydra_node.trainer.monitor import JobMonitor
from tests.support.events import FakeHistory, fast_poller

OUTAGE_SECONDS = 600.0
SPEED = 500


class FastSelector(selectors.DefaultSelector):
    """A selector whose timeouts are divided by `SPEED`."""

    def select(self, timeout: float | None = None) -> Any:
        return super().select(timeout and timeout / SPEED)


class FastLoop(asyncio.SelectorEventLoop):
    """An event loop that runs `SPEED` times as fast as wall time."""

    def __init__(self) -> None:
        super().__init__(FastSelector())

    def time(self) -> float:
        return super().time() * SPEED


class Chain:
    """A chain that is unavailable for the first `OUTAGE_SECONDS` of event loop time."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._back_at = self._loop.time() + OUTAGE_SECONDS

    def answer(self) -> None:
        if self._loop.time() < self._back_at:
            raise RpcUnavailableError("no endpoint answered")


class History(FakeHistory):
    """An event store in which job 7 is settled."""

    def __init__(self, chain: Chain) -> None:
        super().__init__()
        self._chain = chain

    def refresh(self) -> None:
        self._chain.answer()
        self.emit(JobUpdated, job_id=7, job=SimpleNamespace(ended_at=1))


def report_to(reported: list[tuple[str, str]]) -> Listener:
    return lambda event: reported.append((event.kind, event.message))


def make_monitor(reported: list[tuple[str, str]], history: History) -> JobMonitor:
    stub: Any = SimpleNamespace(history=history, poller=fast_poller(history.refresh))
    return JobMonitor(stub, 7, report_to(reported), Path())


def test_settlement_wait_survives_an_outage() -> None:
    reported: list[tuple[str, str]] = []

    async def wait() -> None:
        await make_monitor(reported, History(Chain())).until_ended()

    with asyncio.Runner(loop_factory=FastLoop) as runner:
        runner.run(wait())
    assert {kind for kind, _ in reported} == {"chain_unavailable"}
