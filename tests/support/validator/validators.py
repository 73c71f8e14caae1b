"""A per-test chain with a sponsor, contributors and validator subprocesses."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_digits

from examples.demo.cluster import with_defaults
from examples.demo.time_warp import TimeWarp
from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, fund
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.devnet.chains import CHAIN_ID, LocalChain
from hydra_node.protocol.terms import Offer
from tests.support.chain.keys import DEPLOYER_KEY
from tests.support.chain.snapshots import deployed_chain
from tests.support.paths import ROOT
from tests.support.progress import stall_timeout

HYDRA = 10**18
PASSWORD = "a password of a test"
HUNG_SECONDS = 300.0
POLL_SECONDS = 0.1
WINDOW = 900
TERMS = CampaignTerms(
    price=HYDRA // 2,
    max_items=200,
    max_submissions=64,
    bond=HYDRA,
    max_total_items=12_800,
    stranger_fee=HYDRA // 1000,
    invited_only=False,
)
OFFER = Offer(reward=1000 * HYDRA, validator_fee=50 * HYDRA, duration=2 * WINDOW, window=WINDOW)
"""The windows are long enough for slow machines; `World.time_warp` skips the idle time."""


class WaitFailedError(AssertionError):
    """An awaited condition timed out, or the monitored process exited."""


def quiet(_event: object) -> None:
    """Discard an agent's event."""


@dataclass
class World:
    """The chain, its contracts, and funded wallets by name."""

    folder: Path
    chain: LocalChain
    rpc: Rpc
    deployment: Deployment
    block_time: int = 1
    validators: list[ValidatorProcess] = field(default_factory=list)

    def fund(self, *names: str) -> None:
        """Create a keystore for each name and fund it with tokens and ether."""
        deployer = Sender(self.rpc, Wallet.from_key(DEPLOYER_KEY), self.folder / "deployer")
        grants = {}
        for name in names:
            (self.folder / name).mkdir()
            (self.folder / name / "password").write_text(PASSWORD)
            wallet = WalletStore(self.folder / name / "keystore", kdf=Kdf.LIGHT).new(name, PASSWORD)
            grants[wallet.address] = Funds(ether=10**19, tokens=10_000 * HYDRA)
        fund(deployer, self.deployment, grants)

    def client(self, name: str) -> ChainClient:
        wallet = WalletStore(self.folder / name / "keystore").load(name, PASSWORD)
        return ChainClient(self.rpc, self.deployment, Sender(self.rpc, wallet, self.folder / name / "account"))

    def validator(self, name: str, bootstrap: str, *options: str, attack: str = "") -> ValidatorProcess:
        """Start `hydra-validator run` for a funded name, or the demo's cheat that plays `attack`."""
        process = ValidatorProcess(self, name, bootstrap, options, attack)
        self.validators.append(process)
        process.start()
        return process

    def logged_bytes(self) -> int:
        """Return the size of all events that the validator processes have reported."""
        return sum(validator.log.stat().st_size for validator in self.validators)

    @contextlib.asynccontextmanager
    async def time_warp(self, *, contributors: int) -> AsyncIterator[None]:
        """Skip to the end of each campaign once this many submissions are revealed."""
        warp = TimeWarp(ChainClient(self.rpc, self.deployment), contributors)
        task = asyncio.create_task(warp.run(), name="time warp")
        try:
            yield
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


@dataclass
class ValidatorProcess:
    """A validator subprocess and its event log."""

    world: World
    name: str
    bootstrap: str
    options: tuple[str, ...]
    attack: str = ""
    process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> Path:
        return self.world.folder / self.name / "events.jsonl"

    def start(self) -> None:
        home = self.world.folder / self.name
        settings = {
            "bootstrap": self.bootstrap,
            "rpc": self.world.chain.rpc_url,
            "deployment": self.world.folder / "deployment.json",
            "wallet": self.name,
            "password_file": home / "password",
            "data_dir": home / "data",
        }
        options = with_defaults(self.options, f"--stake={300 * HYDRA} wei")
        environment = {**os.environ, "HYDRA_HOME": str(home / "home"), "OMP_NUM_THREADS": "1"}
        environment["HYDRA_KEYSTORE"] = str(home / "keystore")
        if self.attack:
            command = [sys.executable, "-m", "examples.demo.adversaries.validator", self.attack, "--json", *options]
            environment |= {f"HYDRA_{name.upper()}": str(value) for name, value in settings.items()}
        else:
            bootstrap = ("--bootstrap", str(settings.pop("bootstrap")))
            defaults = (f"--{name.replace('_', '-')}={value}" for name, value in settings.items())
            options = with_defaults([*bootstrap, *options], *defaults)
            command = [sys.executable, "-m", "hydra_validator", "run", "--json", "--yes", *options]
        with self.log.open("ab") as out, (home / "errors.txt").open("ab") as err:
            self.process = subprocess.Popen(command, stdout=out, stderr=err, env=environment, cwd=ROOT)

    def events(self, kind: str = "") -> list[dict[str, Any]]:
        lines = self.log.read_text(encoding="utf-8").splitlines() if self.log.exists() else []
        parsed = [json.loads(line) for line in lines if line.endswith("}")]
        return [event for event in parsed if not kind or event["event"] == kind]

    async def wait_for(self, kind: str, seconds: float = HUNG_SECONDS) -> dict[str, Any]:
        found = await eventually(lambda: self.events(kind), f"{kind} of {self.name}", seconds, self)
        return found[0]

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """Simulate a crash with SIGKILL."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        """Terminate the process gracefully and return its exit status."""
        assert self.process is not None
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.kill()
            raise

    def errors(self) -> str:
        return (self.world.folder / self.name / "errors.txt").read_text(encoding="utf-8")[-3000:]


async def eventually[T](
    probe: Callable[[], T], what: str, seconds: float = HUNG_SECONDS, monitor: ValidatorProcess | None = None
) -> T:
    """Poll until `probe` returns a truthy value.

    With a `monitor`, fail at once if that process exits, and count the `seconds` from any validator's last event.
    """
    try:
        async with stall_timeout(seconds) as note_progress:
            while not (found := await asyncio.to_thread(probe)):
                if monitor is not None:
                    note_progress(monitor.world.logged_bytes())
                if monitor is not None and monitor.process is not None and monitor.process.poll() is not None:
                    raise WaitFailedError(f"{monitor.name} ended while waiting for {what}: {monitor.errors()}")
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        details = f": {monitor.events()[-5:]} {monitor.errors()}" if monitor is not None else ""
        raise WaitFailedError(f"{what} did not happen in {seconds:.0f} s{details}") from None
    return found


def running_world(
    folder: Path, *, block_time: int = 1, chain_id: int = CHAIN_ID, kind: str = "embedded", **parameters: int
) -> Iterator[World]:
    """Yield a world on its own chain, and kill its validators afterward."""
    settings = Parameters("devnet", **{"appeal_seconds": 0, **parameters})
    with deployed_chain(folder, settings, block_time=block_time, chain_id=chain_id, kind=kind) as chain:
        rpc = Rpc(chain.rpc_url, chain_id=chain.chain_id)
        world = World(folder, chain, rpc, Deployment.load(folder / "deployment.json"), block_time)
        try:
            yield world
        finally:
            for validator in world.validators:
                if validator.process is not None and validator.process.poll() is None:
                    validator.kill()
                # pytest shows this only if the test failed.
                print(validator.name, *(each["message"] for each in validator.events()[-20:]), sep="\n  ")
                print(validator.errors())


def digits_files(folder: Path, count: int = 120) -> dict[str, Path]:
    """Write a reference set, an honest submission of up to `count` images and a noise one, and return their paths."""
    bunch = load_digits()
    order = np.random.default_rng(3).permutation(len(bunch.target))
    images, labels = bunch.images[order].astype(np.uint8), bunch.target[order].astype(np.int64)
    rng = np.random.default_rng(4)
    parts = {
        "reference": (images[:200], labels[:200]),
        "honest": (images[200:][:count], labels[200:][:count]),
        "noise": (rng.integers(0, 17, (40, 8, 8)).astype(np.uint8), rng.integers(0, 10, 40)),
    }
    paths = {}
    for name, (x, y) in parts.items():
        paths[name] = folder / f"{name}.npz"
        np.savez(paths[name], X=x, y=y)
    return paths
