"""A dashboard's server without a chain, for tests of its routes and its pages."""

import contextlib
from pathlib import Path
from unittest.mock import MagicMock

from hydra_node import Client, Config
from hydra_node.dashboard.reviews import ReviewApi
from hydra_node.dashboard.server import Dashboard
from hydra_node.dashboard.tasks import TaskRunner
from hydra_node.system.filesystem import private_directory
from tests.unit.dashboard.test_pages import snapshot

KEY = "the-key-of-a-test"
WITH_KEY = {"Authorization": f"Bearer {KEY}"}


def chainless_dashboard(home: Path, reviews: ReviewApi | None = None, rpc: str = "", **view) -> Dashboard:
    """Return a dashboard that shows `snapshot(**view)`, and whose tasks are in `home/tasks`."""
    config = Config(home=home, rpc=rpc)
    watcher = MagicMock(snapshot=lambda overview: contextlib.nullcontext(snapshot(**view)))
    runner = TaskRunner(private_directory(home / "tasks"), config.environment())
    return Dashboard(Client(config), watcher, runner, reviews or ReviewApi({}.get, list, dict), KEY)
