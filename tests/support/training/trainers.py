"""Trainer test harness: a chain with contracts, a sponsor with a dataset and a job, and trainer processes."""

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np
from sklearn.datasets import load_digits

from hydra_node.allreduce.core.record import StepRecord
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.structs import JobTerms, TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient, connect
from hydra_node.chain.contracts.deploy import Funds, fund
from hydra_node.chain.contracts.plan import Parameters
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets import campaign_manifest, items
from hydra_node.devnet import chains
from hydra_node.devnet.accounts import dev_accounts
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.segments import fetch_segment
from tests.support.chain.history import wait_for_event
from tests.support.chain.snapshots import deployed_chain
from tests.support.items import array_view, from_arrays
from tests.support.paths import ROOT
from tests.support.training.programs import digits_program, publish, spec_of

HYDRA = 10**18
SPONSOR, VALIDATOR = 1, 2
FIRST_TRAINER = A = 3
B, C = A + 1, A + 2
STAKE = 100 * HYDRA
SEGMENT_STEPS = 20
PROGRAM = Path(__file__).with_name("trainer_process.py")
VALIDATOR_PROGRAM = Path(__file__).with_name("validator_process.py")
VALIDATOR_STAKE = 15 * STAKE
HUNG_SECONDS = 300.0
"""Timeout long enough to indicate a hang even on the slowest machine."""

Event = dict[str, Any]


@dataclass
class TrainerProcess:
    """A trainer subprocess and the events it has emitted."""

    process: asyncio.subprocess.Process
    events: list[Event] = field(default_factory=list)
    news: asyncio.Condition = field(default_factory=asyncio.Condition)
    reader: asyncio.Task[None] | None = None

    async def read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            async with self.news:
                self.events.append(json.loads(line))
                self.news.notify_all()
        async with self.news:
            self.events.append({"event": "ended"})
            self.news.notify_all()

    async def wait_for(self, wanted: Callable[[Event], bool], timeout: float = HUNG_SECONDS) -> Event:
        """Return the first matching event, past or future; fail if the process exits first."""
        async with asyncio.timeout(timeout), self.news:
            while True:
                for event in self.events:
                    if wanted(event):
                        return event
                    if event["event"] == "ended":
                        raise AssertionError(f"ended with {await self.process.wait()}: {self.events[-4:]}")
                await self.news.wait()

    def steps(self) -> list[Event]:
        return [event for event in self.events if event["event"] == "step"]

    async def kill(self) -> None:
        """Send SIGKILL, and wait until all events are read."""
        self.process.kill()
        await self.end()

    async def end(self, timeout: float = HUNG_SECONDS) -> int:
        async with asyncio.timeout(timeout):
            status = await self.process.wait()
            assert self.reader is not None
            await self.reader
        return status


async def launch(program: Path, folder: Path, *, within: Sequence[str] = ()) -> TrainerProcess:
    """Run a program with the folder's options.json; `within` is a wrapper command such as `ip netns exec`."""
    module = ".".join(program.relative_to(ROOT).with_suffix("").parts)  # as a script, it could not import `tests`
    return await run([*within, sys.executable, "-m", module, str(folder / "options.json")], folder)


async def run(command: Sequence[str], folder: Path) -> TrainerProcess:
    """Run a command that prints events, redirecting stderr to the folder's errors.log."""
    with (folder / "errors.log").open("ab") as errors:
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, stderr=errors)
    trainer = TrainerProcess(process)
    trainer.reader = asyncio.create_task(trainer.read())
    return trainer


async def stop(trainers: list[TrainerProcess]) -> None:
    """Kill all remaining processes."""
    for trainer in trainers:
        if trainer.process.returncode is None:
            trainer.process.kill()
        await trainer.process.wait()
        assert trainer.reader is not None
        await trainer.reader


def is_(kind: str) -> Callable[[Event], bool]:
    return lambda event: event["event"] == kind


@dataclass
class World:
    """Test environment for trainers. Accounts are indices of the chain's development accounts."""

    folder: Path
    rpc_url: str
    deployment: Path
    host: Host
    trainers: list[TrainerProcess] = field(default_factory=list)
    max_segment_steps: int = SEGMENT_STEPS  # so that an endless job is certified often

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, folder: Path, parameters: Parameters | None = None) -> AsyncIterator[Self]:
        with deployed_chain(folder, parameters or Parameters(appeal_seconds=0)) as chain:
            rpc = Rpc(chain.rpc_url)
            sender = Sender(rpc, wallet(0), folder / "deployer")
            path = folder / "deployment.json"
            deployment = Deployment.load(path)
            grants = {
                wallet(account).address: Funds(tokens=(3_000 if account == SPONSOR else 2_000) * HYDRA)
                for account in range(1, 9)
            }
            await asyncio.to_thread(fund, sender, deployment, grants)
            async with Host.start(folder / "sponsor") as host:
                world = cls(folder, chain.rpc_url, path, host)
                try:
                    yield world
                finally:
                    await world.stop()

    def client(self, account: int) -> ChainClient:
        return connect(self.rpc_url, self.deployment, wallet(account), self.folder / f"account-{account}")

    def add_dataset(self, count: int = 600) -> str:
        """Add a digits dataset to the sponsor's store and return its CID."""
        digits = load_digits()
        return self.add_items(digits.images[:count], digits.target[:count], 16)

    def add_items(self, images: np.ndarray, labels: np.ndarray, scale: float) -> str:
        """Add a 10-class image dataset to the sponsor's store and return its CID."""
        count = len(images)
        view = array_view(images.shape[1:], classes=10, scale=scale)
        payload = items.pack(from_arrays(view, images, labels))
        entry = campaign_manifest.ManifestEntry(
            payload=self.host.ipfs.add(payload),
            contributor=wallet(7).address,
            submission=1,
            accepted=tuple(range(count)),
            scores=(64,) * count,
        )
        manifest = campaign_manifest.Manifest(columns=view.columns, license="CC0-1.0", rule="all", entries=(entry,))
        return str(self.host.ipfs.put_node(manifest.to_node()))

    def open_job(self, spec: TrainingSpec, spec_cid: str = "", **changes: int) -> int:
        """Open a job (blocking). `spec_cid` and `changes` override its terms. It starts once validators accept it."""
        cid = spec_cid or str(self.host.ipfs.add(spec.canonical_bytes()))
        offer = JobTerms(
            spec.digest(), cid, 1_000 * HYDRA, 50 * HYDRA, **{"duration": 86_400, "window": 600, **changes}
        )
        terms = TrainingTerms(rate_of(spec), STAKE, spec.steps, spec.min_trainers, spec.seats)
        return actions.open_job(self.client(SPONSOR), offer, terms)

    async def validate(self, account: int = VALIDATOR, **options: Any) -> TrainerProcess:
        """Start or restart an account's validator."""
        return await self._start(VALIDATOR_PROGRAM, "validator", account, {"stake": VALIDATOR_STAKE, **options})

    async def train(self, account: int, **options: Any) -> TrainerProcess:
        """Start or restart an account's trainer."""
        return await self._start(PROGRAM, "trainer", account, options)

    async def _start(self, program: Path, role: str, account: int, options: dict[str, Any]) -> TrainerProcess:
        folder = self.folder / f"{role}-{account}"
        folder.mkdir(exist_ok=True)
        (folder / "options.json").write_text(
            json.dumps(
                {
                    "folder": str(folder),
                    "account": account,
                    "rpc": self.rpc_url,
                    "deployment": str(self.deployment),
                    "stake": STAKE,
                    "max_segment_steps": self.max_segment_steps,
                    "bootstrap": [str(self.host.address)],
                    **options,
                }
            )
        )
        trainer = await launch(program, folder)
        self.trainers.append(trainer)
        return trainer

    def head(self, job: int) -> CertifiedHead:
        """Read a job's head from the chain (blocking)."""
        history = self.client(0).history
        history.refresh()
        return certified_head_of(history, job)

    def certified_records(self, job: int) -> list[StepRecord]:
        """Fetch the records of all certified steps (blocking). A validator must be running."""
        segments = (fetch_segment(self.host.ipfs, each) for each in self.head(job).certifications)
        return [step.record for segment in segments for step in segment]

    def store(self, account: int) -> BlockStore:
        """Open the block store of an account's trainer, which may be running."""
        return BlockStore(self.folder / f"trainer-{account}" / "store")

    async def stop(self) -> None:
        await stop(self.trainers)


def wallet(account: int) -> Wallet:
    return Wallet.from_key(dev_accounts(chains.DEV_MNEMONIC, account + 1)[account].key)


def rate_of(spec: TrainingSpec) -> int:
    """Return the wei per sample of a job that `World.open_job` opens."""
    return min(HYDRA // 100, 950 * HYDRA // (spec.steps * spec.global_batch))


def job_spec(world: World, steps: int, **fields: Any) -> TrainingSpec:
    """Add a digits dataset and a program to the sponsor's store, and return the spec of a job on them."""
    defaults = {"seed": 4, "steps": steps, "global_batch": 60}
    return spec_of(publish(world.host.ipfs, digits_program(world.add_dataset(), **defaults | fields)))


async def begin(
    world: World, steps: int, *accounts: int, segment_steps: int = SEGMENT_STEPS, **options: Any
) -> tuple[int, list[TrainerProcess]]:
    """Start a validator and trainers, open a job once they are waiting, and return its ID and the trainers."""
    world.max_segment_steps = segment_steps
    validator = await world.validate()
    trainers = [await world.train(account, **options) for account in accounts]
    spec = await asyncio.to_thread(job_spec, world, steps, min_trainers=len(accounts))
    for trainer in trainers:
        await trainer.wait_for(is_("waiting"))
    await validator.wait_for(is_("staked"))
    return await asyncio.to_thread(world.open_job, spec), trainers


async def seen[E: ContractEvent](world: World, kind: type[E], /, **values: object) -> E:
    """Wait for a matching chain event, past or future."""
    return await wait_for_event(
        world.client(0).history, lambda history: history.find(kind, **values), kind.__name__, HUNG_SECONDS
    )


def at(step: int) -> Callable[[Event], bool]:
    return lambda event: event["event"] == "step" and event["step"] >= step
