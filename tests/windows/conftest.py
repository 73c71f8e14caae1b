"""A devnet on Linux, and users who join it from Windows. `make test-windows` builds their Python and runs these."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import IO

import pytest

from hydra_node.client.client import Client
from hydra_node.hosting.network import HostedNetwork
from hydra_node.session.config import Config
from hydra_node.session.node import WalletNode
from tests.support.commands import PASSWORD, Event
from tests.support.hosting import hosted
from tests.support.paths import ROOT

WINE = ROOT / "build" / "windows"
NODE = ("-m", "hydra_node")
# As the Task Manager does it: only the process itself is killed, so its children must end by themselves.
KILL = """
import sys, pathlib, psutil
from hydra_node.client.client import Client
from hydra_node.session.config import Config
from hydra_node.session.node import WalletNode
from hydra_node.session.registry import processes
for record in processes(pathlib.Path(sys.argv[1])).values():
    process = psutil.Process(record.pid)
    # Wine starts its desktop, which all programs share, as a child of the first one that needs it.
    children = [each for each in process.children(recursive=True) if "/desktop" not in each.cmdline()]
    process.kill()
    _, alive = psutil.wait_procs([process, *children], timeout=30)
    assert not alive, [each.cmdline() for each in alive]
"""


def on_windows(path: Path | str) -> str:
    return str(PureWindowsPath("Z:", path))


@dataclass
class WindowsUser:
    """Runs `hydra-node` under Wine. Its errors appear in the test's report."""

    python: Path
    home: Path

    def run(self, *arguments: str) -> list[Event]:
        """Run a command, which must succeed, and return its events."""
        with self._start(*arguments) as process:
            output, _ = process.communicate()
        assert process.returncode == 0, output
        return [json.loads(line) for line in output.splitlines()]

    @contextmanager
    def killed_after(self, *arguments: str, launcher: Sequence[str] = NODE) -> Iterator[IO[str] | None]:
        """Start a command, yield its output, and kill it. The `launcher` is what Python runs."""
        with self._start(*arguments, launcher=launcher) as process:
            try:
                yield process.stdout
            finally:
                self.kill()

    def kill(self) -> None:
        """Kill every process that uses the wallet's node, and check that nothing is left of them."""
        node = WalletNode(Client(Config.load(home=self.home)).session)
        subprocess.run([self.python, "-c", KILL, on_windows(node.folder)], check=True)

    @contextmanager
    def _start(self, *arguments: str, launcher: Sequence[str] = NODE) -> Iterator[subprocess.Popen[str]]:
        environment = {**os.environ, "HYDRA_HOME": on_windows(self.home), "HYDRA_PASSWORD": PASSWORD}
        command = [str(self.python), *launcher, *arguments, "--json"]
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, encoding="utf-8") as process:
            try:
                yield process
            finally:
                process.kill()  # or a test that has timed out would wait here


@pytest.fixture
def linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The home of a hosted network, whose owner volunteers as a trainer."""
    if not WINE.exists():
        pytest.skip("there is no Windows Python; run: make test-windows")
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")
    with hosted(tmp_path / "linux") as host:
        host.owner.volunteer.start()
        yield host.home


@pytest.fixture
def join(linux: Path, tmp_path: Path) -> Iterator[Callable[[str], WindowsUser]]:
    """Makes a funded user with one of the Pythons of scripts/wine.sh."""
    users: list[WindowsUser] = []

    def join(python: str) -> WindowsUser:
        user = WindowsUser(WINE / python, tmp_path / f"Zoë 李 {len(users)}")  # outside any one legacy code page
        users.append(user)
        network = HostedNetwork(Client(Config.load(home=linux)))
        user.run("join", network.invite(uses=1).link, "--yes")
        network.confirm()
        # Wine creates files that all users can read, and the test's own Hydra on Linux refuses such a key.
        for key in user.home.glob("keystore/*/*.key"):
            key.chmod(0o600)
        return user

    yield join
    for user in users:
        user.kill()
