"""Run a task or a service as a child process, which can be stopped at any point, and returns all of its memory.

Start a child only from the event loop's thread: on Linux, it ends with the thread that has started it.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.system import supervisor
from hydra_node.system.processes import python_command
from hydra_node.tasks.retries import RetryRule
from hydra_node.tasks.runner import Runner

CHECK_SECONDS = 0.25
RESTARTS = RetryRule(first_seconds=1, max_seconds=60)


def start_module(
    name: str, arguments: Sequence[str], log: Path, environment: Mapping[str, str], output: Path | None = None
) -> supervisor.Child:
    """Start `python -m` with these arguments, as a process that ends with this one. See `supervisor.start`."""
    command = python_command("-m", *arguments)
    return supervisor.start(name, command, log, environment=environment, output=output, outlives=False)


async def wait_for_exit(child: supervisor.Child, should_stop: Callable[[], bool] = lambda: False) -> None:
    """Return when a process has exited, or `should_stop`. It is then stopped with its descendants, also if canceled."""
    try:
        while child.process.poll() is None and not should_stop():  # noqa: ASYNC110  a thread could not be canceled
            await asyncio.sleep(CHECK_SECONDS)
    finally:
        await asyncio.to_thread(child.stop)


@dataclass(kw_only=True)
class SupervisedProcess(ABC):
    """A child process, such as a host's validator, which is restarted whenever it exits.

    Attributes:
        is_ready: Whether the process runs, and has said that it can work.
        is_hung: Set by the owner to have a process restarted that runs but no longer works.
        failure: Why the process has last exited, until it is ready again.
    """

    is_ready: bool = False
    is_hung: bool = False
    failure: str = ""

    async def run(self) -> None:
        """Keep the process running until canceled."""
        runner, key = Runner[str](RESTARTS), "a process of the host"
        await runner.repeat({key: partial(self._run_once, partial(runner.retries.forget, key))}, CHECK_SECONDS)

    async def _run_once(self, on_ready: Callable[[], None]) -> None:
        def should_stop() -> bool:
            if self._has_said_ready(child) and not self.is_ready:
                self.is_ready, self.failure = True, ""
                on_ready()
            return self.is_hung

        try:
            child = self._start()
        except OSError as error:  # as on a full disk
            self.failure = f"a process of the host cannot start: {error}"
            raise
        await wait_for_exit(child, should_stop)
        self.is_ready, self.failure = False, str(child.failure("the host stopped it"))
        raise HydraError(self.failure)

    @abstractmethod
    def _start(self) -> supervisor.Child: ...

    @abstractmethod
    def _has_said_ready(self, child: supervisor.Child) -> bool:
        """Return whether the process can work. This is called for as long as it runs, and may read its events."""
