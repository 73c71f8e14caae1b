"""Give each task that is saved in a folder a worker process, and a new one if that dies."""

from collections.abc import Mapping
from pathlib import Path

from hydra_node.system import supervisor
from hydra_node.tasks.processes import start_module
from hydra_node.tasks.retries import Retries, RetryRule

WORKER_FILE, LOG_FILE = "worker.json", "worker.log"
REPLACEMENTS = RetryRule(first_seconds=0, max_seconds=0, max_failures=3)
"""Somebody waits for such a task, so its worker is replaced at once, but not for ever: it may lack the memory."""


class Workers:
    """Runs `python -m MODULE FOLDER` for tasks. A file in the folder names the worker, also to a later process."""

    def __init__(self, module: str, environment: Mapping[str, str]) -> None:
        self.retries = Retries[Path](REPLACEMENTS)
        self._module = module
        self._environment = environment
        self._children: dict[Path, supervisor.Child] = {}

    def start(self, folder: Path) -> None:
        """Start a worker for a task. That counts as a failure in advance, since a worker that dies reports nothing."""
        self.retries.record_failure(folder)
        child = start_module("the worker", [self._module, str(folder)], folder / LOG_FILE, self._environment)
        supervisor.PidFile(child.identity, None).save(folder / WORKER_FILE)
        self._children[folder] = child

    def is_alive(self, folder: Path) -> bool:
        """Return whether a task has a worker."""
        self._children = {key: each for key, each in self._children.items() if each.process.poll() is None}
        return supervisor.find(folder / WORKER_FILE, object) is not None

    def stop(self, folder: Path) -> None:
        """Stop a task's worker, if it has one. Blocking."""
        supervisor.stop(folder / WORKER_FILE)

    def stop_all(self) -> None:
        """Stop the workers that this object has started. Blocking."""
        for child in self._children.values():
            child.stop()
