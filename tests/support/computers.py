"""A network of computers on Anvil. Each has a home and a wallet, and runs one command at a time in its own process."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Self

import psutil

from hydra_node.chain.contracts import deploy
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.devnet.chains import ChainSpec, LocalChain, launch
from tests.support.chain.keys import DEPLOYER_KEY

PASSWORD = "correct horse"
PATIENCE_SECONDS = 300.0


def eventually[T](probe: Callable[[], T], what: str, seconds: float = PATIENCE_SECONDS) -> T:
    """Return the first true result of `probe`."""
    deadline = time.monotonic() + seconds
    while not (found := probe()):
        assert time.monotonic() < deadline, f"no {what} within {seconds:g} s"
        time.sleep(0.5)
    return found


class Computer:
    """A home. The output of its latest command is in `log`, which is not on the home's disk."""

    def __init__(self, home: Path, environment: dict[str, str]) -> None:
        self.home = home
        self.log = home.with_suffix(".log")
        self._environment = {**os.environ, **environment, "HYDRA_HOME": str(home)}
        self._process: subprocess.Popen[bytes] | None = None
        self._runs = 0

    def start(self, *arguments: object, module: str = "hydra_node", before: str = "") -> Self:
        """Start a command. `before` is Python code that runs first, such as a line that shortens a timer."""
        self.kill()
        self._runs += 1
        self.log = self.home.with_suffix(f".{self._runs}.log")
        code = f"{before}\nimport runpy; runpy.run_module({module!r}, run_name='__main__')"
        command = [sys.executable, "-c", code, *map(str, arguments), "--json"]
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                command, env=self._environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        return self

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def output(self) -> str:
        return self.log.read_text(encoding="utf-8")

    def events(self, kind: str) -> list[dict[str, Any]]:
        lines = [line for line in self.output.splitlines() if line.startswith("{") and line.endswith("}")]
        return [each for each in map(json.loads, lines) if each.get("event") == kind]

    def wait_for(self, kind: str, *, after: int = 0) -> None:
        """Wait until the command has reported more than `after` events of a kind. It must not end first."""
        eventually(lambda: not self.is_running or self.events(kind)[after:], f"{kind} in {self.log}")
        assert self.events(kind)[after:], self.output[-2000:]

    def exit_status(self) -> int:
        assert self._process is not None
        return self._process.wait(PATIENCE_SECONDS)

    def _family(self) -> list[psutil.Process]:
        if self._process is None or not self.is_running:
            return []
        parent = psutil.Process(self._process.pid)
        return [parent, *parent.children(recursive=True)]

    @contextlib.contextmanager
    def asleep(self) -> Iterator[None]:
        """Freeze the command and its children, like a laptop whose lid is closed."""
        with contextlib.ExitStack() as waking:
            for each in self._family():
                with contextlib.suppress(psutil.NoSuchProcess):
                    each.suspend()
                    waking.callback(_resume, each)
            yield

    def kill(self) -> None:
        for each in self._family():
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        if self._process is not None:
            self._process.wait()


def _resume(process: psutil.Process) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        process.resume()


class Computers:
    """A chain with the contracts, and the computers that use it. Create it with `start`."""

    def __init__(self, folder: Path, chain: LocalChain) -> None:
        self.folder = folder
        self.chain = chain
        self.rpc = Rpc(chain.rpc_url)
        self._funder = Sender(self.rpc, Wallet.from_key(DEPLOYER_KEY), folder / "deployer")
        self.deployment = deploy.deploy(self.rpc, self._funder, folder / "deployment.json")
        self.client = ChainClient(self.rpc, self.deployment, self._funder)
        self._computers: list[Computer] = []

    @classmethod
    @contextlib.contextmanager
    def start(cls, folder: Path) -> Iterator[Self]:
        with contextlib.ExitStack() as stack:
            chain = launch(ChainSpec("anvil", 1, 1337), folder / "chain.log")
            stack.callback(chain.stop)
            self = cls(folder, chain)
            stack.callback(self._switch_off)
            yield self

    def _switch_off(self) -> None:
        for computer in self._computers:
            computer.kill()

    @contextlib.contextmanager
    def chain_asleep(self) -> Iterator[None]:
        """Freeze the chain's process, so that no request is answered."""
        process = psutil.Process(self.chain.child.identity.pid)
        process.suspend()
        try:
            yield
        finally:
            process.resume()

    def add(self, name: str) -> Computer:
        """Return a computer with a new wallet that has gas and tokens."""
        computer = self._bare(name)
        wallet = WalletStore(computer.home / "keystore", kdf=Kdf.LIGHT).new("me", PASSWORD)
        deploy.fund(self._funder, self.deployment, {wallet.address: deploy.Funds(10**19, 10**23)})
        return computer

    def client_of(self, wallet: Wallet) -> ChainClient:
        """Return a client with its own outbox, as on yet another computer."""
        return ChainClient(self.rpc, self.deployment, Sender(self.rpc, wallet, self.folder / "clients"))

    def restore(self, original: Computer, name: str) -> Computer:
        """Return a computer that has nothing but the wallet's file of another."""
        computer = self._bare(name)
        shutil.copytree(original.home / "keystore", computer.home / "keystore")
        return computer

    def clone(self, original: Computer, name: str) -> Computer:
        """Return a computer with a copy of another's whole home."""
        computer = self._bare(name)
        with contextlib.suppress(shutil.Error):  # files come and go
            shutil.copytree(original.home, computer.home)
        return computer

    def _bare(self, name: str) -> Computer:
        settings = {
            "HYDRA_RPC": self.chain.rpc_url,
            "HYDRA_DEPLOYMENT": str(self.folder / "deployment.json"),
            "HYDRA_PASSWORD": PASSWORD,
            "HYDRA_PRIORITY": "normal",
            "HYDRA_BUSY_LIMIT": "1",
            "HYDRA_ON_BATTERY": "yes",
        }
        self._computers.append(Computer(self.folder / name, settings))
        return self._computers[-1]
