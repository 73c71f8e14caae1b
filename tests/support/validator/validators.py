"""A chain of the test's own with a sponsor, contributors and validators; validators are real processes."""

from __future__ import annotations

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
from typing import Any, TypeVar

import numpy as np
from sklearn.datasets import load_digits

from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, Parameters, fund
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Kdf, Wallet, WalletStore
from hydra_node.devnet.chains import LocalChain
from hydra_node.devnet.time_warp import TimeWarp
from tests.support.chain.snapshots import deployed_chain

HYDRA = 10**18
PASSWORD = "a password of a test"
HUNG_SECONDS = 300.0
POLL_SECONDS = 0.1
WINDOW = 900
TERMS = CampaignTerms(
    commit_seconds=WINDOW,
    reveal_seconds=WINDOW,
    score_commit_seconds=WINDOW,
    score_reveal_seconds=WINDOW,
    bond=HYDRA,
    max_items=1000,
    validator_fee=10 * HYDRA,
    validator_penalty=40 * HYDRA,
    relay_fee=0,
    gas_pool=0,
)
"""Windows that no machine is too slow for: see `World.nobody_waits`."""
T = TypeVar("T")


class NotHappened(AssertionError):
    """Something that the test waits for did not happen in time."""


def quiet(_kind: str, _text: str, _fields: dict[str, Any]) -> None:
    """What agents of the test report to."""


@dataclass
class World:
    """The chain, its contracts, and funded wallets by name."""

    folder: Path
    chain: LocalChain
    rpc: Rpc
    deployment: Deployment
    validators: list[ValidatorProcess] = field(default_factory=list)

    def fund(self, *names: str) -> None:
        """Give each name a wallet with tokens and coins for gas, keystores included."""
        deployer = Sender(self.rpc, Wallet.from_key(self.chain.deployer_key()), self.folder / "deployer")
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

    def validator(self, name: str, bootstrap: str, *options: str) -> ValidatorProcess:
        """Start `hydra-validator run` for a funded name."""
        process = ValidatorProcess(self, name, bootstrap, options)
        self.validators.append(process)
        process.start()
        return process

    @contextlib.asynccontextmanager
    async def nobody_waits(self, *, contributors: int, validators: int) -> AsyncIterator[None]:
        """Meanwhile a campaign's window ends as soon as so many have committed, or revealed, in it."""
        hourglass = TimeWarp(ChainClient(self.rpc, self.deployment), contributors, validators)
        turning = asyncio.create_task(hourglass.run(), name="hourglass")
        try:
            yield
        finally:
            turning.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await turning


@dataclass
class ValidatorProcess:
    """One validator, its events so far, and its life."""

    world: World
    name: str
    bootstrap: str
    options: tuple[str, ...]
    process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> Path:
        return self.world.folder / self.name / "events.jsonl"

    def start(self) -> None:
        home = self.world.folder / self.name
        command = [
            *(sys.executable, "-m", "hydra_validator", "run", "--json", "--yes", "--stake", f"{300 * HYDRA} wei"),
            *("--rpc", self.world.chain.rpc_url, "--deployment", str(self.world.folder / "deployment.json")),
            *("--keystore", str(home / "keystore"), "--wallet", self.name),
            *("--password-file", str(home / "password"), "--data-dir", str(home / "data")),
            *("--bootstrap", self.bootstrap, *self.options),
        ]
        environment = {**os.environ, "HYDRA_HOME": str(home / "home"), "OMP_NUM_THREADS": "1"}
        with self.log.open("ab") as out, (home / "errors.txt").open("ab") as err:
            self.process = subprocess.Popen(command, stdout=out, stderr=err, env=environment)

    def events(self, kind: str = "") -> list[dict[str, Any]]:
        lines = self.log.read_text().splitlines() if self.log.exists() else []
        parsed = [json.loads(line) for line in lines if line.endswith("}")]
        return [event for event in parsed if not kind or event["event"] == kind]

    async def wait_for(self, kind: str, seconds: float = HUNG_SECONDS) -> dict[str, Any]:
        found = await eventually(lambda: self.events(kind), f"{kind} of {self.name}", seconds, self)
        return found[0]

    def send(self, number: signal.Signals) -> None:
        """Send it a signal."""
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        """End it as a loss of power would."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        """Ask it to end; its status."""
        assert self.process is not None
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.kill()
            raise

    def errors(self) -> str:
        return (self.world.folder / self.name / "errors.txt").read_text()[-3000:]


async def eventually(
    seek: Callable[[], T], what: str, seconds: float = HUNG_SECONDS, beside: ValidatorProcess | None = None
) -> T:
    """Wait until `seek` finds something; fails at once when the process `beside` has ended."""
    try:
        async with asyncio.timeout(seconds):
            while not (found := await asyncio.to_thread(seek)):
                if beside is not None and beside.process is not None and beside.process.poll() is not None:
                    raise NotHappened(f"{beside.name} ended while waiting for {what}: {beside.errors()}")
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        told = f": {beside.events()[-5:]} {beside.errors()}" if beside is not None else ""
        raise NotHappened(f"{what} did not happen in {seconds:.0f} s{told}") from None
    return found


def running_world(folder: Path, *, block_time: int = 1, **parameters: int) -> Iterator[World]:
    """Yield a world on its own chain, and kill its validators afterward."""
    with deployed_chain(folder, Parameters(**{"thaw_seconds": 30, **parameters}), block_time=block_time) as chain:
        rpc = Rpc(chain.rpc_url, chain_id=chain.chain_id)
        world = World(folder, chain, rpc, Deployment.load(folder / "deployment.json"))
        try:
            yield world
        finally:
            for validator in world.validators:
                if validator.process is not None and validator.process.poll() is None:
                    validator.kill()


def digits_files(folder: Path) -> dict[str, Path]:
    """A reference set, an honest contributor's data, and noise."""
    bunch = load_digits()
    order = np.random.default_rng(3).permutation(len(bunch.target))
    images, labels = bunch.images[order].astype(np.uint8), bunch.target[order].astype(np.int64)
    rng = np.random.default_rng(4)
    parts = {
        "reference": (images[:200], labels[:200]),
        "honest": (images[200:320], labels[200:320]),
        "noise": (rng.integers(0, 17, (40, 8, 8)).astype(np.uint8), rng.integers(0, 10, 40)),
    }
    paths = {}
    for name, (x, y) in parts.items():
        paths[name] = folder / f"{name}.npz"
        np.savez(paths[name], X=x, y=y)
    return paths
