"""Production validators and trainers as tasks of the test's event loop, each with its own peer and data directory."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hydra_node.events import Event
from hydra_node.p2p.host import Host

FETCH_SECONDS = 20.0
"""After which an agent gives up on a file that nobody provides."""


@dataclass
class Agent:
    """An agent that works in `folder`, and the events that it has reported."""

    folder: Path
    events: list[dict[str, Any]] = field(default_factory=list)
    task: asyncio.Task[None] | None = None

    def start(self, bootstrap: Host, work: Callable[[Host], Awaitable[object]]) -> None:
        async def run() -> None:
            async with Host.start(self.folder, bootstrap=[str(bootstrap.address)]) as host:
                host.ipfs.timeout = FETCH_SECONDS
                await work(host)

        self.task = asyncio.create_task(run())

    def report(self, event: Event) -> None:
        self.events.append({"event": event.kind, "text": event.message, "time": time.strftime("%X"), **event.fields()})

    def reported(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.events if event["event"] == kind]

    @property
    def is_running(self) -> bool:
        return self.task is not None and not self.task.done()

    def raise_if_failed(self) -> None:
        if self.task is not None and self.task.done() and not self.task.cancelled():
            self.task.result()

    async def stop(self) -> None:
        """Cancel the agent, again and again, so that it does not wait for anybody."""
        while self.task is not None and not self.task.done():
            self.task.cancel()
            await asyncio.wait([self.task], timeout=5)
