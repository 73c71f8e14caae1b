"""Run one paid job through the command line on a private devnet, with one process per participant.

Example:
    async with Cluster.start(folder, [Node("a"), Node("b")], [Node("validator")]) as cluster:
        await cluster.open_job("--model", "mlp", "--data", "digits.npz")
        outcome = await cluster.finish()
"""

import asyncio
import contextlib
import shutil
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self, TypeVar

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.deploy import Funds, deploy, fund
from hydra_node.chain.enums import Kind, Role
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.demo import facts
from hydra_node.demo.participants import HYDRA
from hydra_node.demo.runner import ETHER, NODE, PARAMETERS, VALIDATOR, create_wallet, start_chain
from hydra_node.devnet.supervisor import Event, Participant, ParticipantFailedError, Supervisor
from hydra_node.host import read_api_address
from hydra_node.processes import python_command
from hydra_node.storage.kubo.client import IpfsClient

T = TypeVar("T")
Listener = Callable[[str, Event], None]

SPONSOR = "sponsor"
FUNDS = Funds(ether=10 * ETHER, tokens=1_000_000 * HYDRA)
STAKE = ("--stake", "1000 HYDRA", "--yes")
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class Node:
    """A trainer or validator, with additional arguments and environment variables, and a command that wraps it."""

    name: str
    arguments: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    wrapper: Sequence[str] = ()

    @property
    def honest(self) -> bool:
        return "--adversary" not in self.arguments


@dataclass(frozen=True, slots=True)
class Account:
    """A participant's samples in committed steps, their price (`owed`), and its payment and penalty, in wei."""

    samples: int
    owed: int
    paid: int
    slashed: int


@dataclass(frozen=True, slots=True)
class Outcome:
    """A settled job: its committed steps in order, and accounts by name."""

    job: int
    steps: list[StepRecord]
    accounts: dict[str, Account]


class Cluster:
    """A chain, a bootstrap peer, a sponsor, trainers and validators. Create one with `start`.

    Every wait raises ParticipantFailedError if an honest process fails, or if no process reports anything new for
    `stall_seconds`. `cluster[name]` has a participant's events and process.
    """

    client: ChainClient
    ipfs: IpfsClient
    rpc_url: str

    def __init__(self, folder: Path, trainers: Sequence[Node], validators: Sequence[Node], listener: Listener) -> None:
        self.folder, self.trainers, self.validators = folder.absolute(), trainers, validators
        self.supervisor = Supervisor(self.folder / "logs", self._on_event)
        self.stall_seconds = 600.0
        self._listener = listener
        self._addresses: dict[str, str] = {}
        # The empty values override the user's own configuration.
        self._network = {"HYDRA_BOOTSTRAP": "", "HYDRA_LISTEN": "", "HYDRA_UPLOAD_LIMIT": ""}
        self._may_fail: set[str] = set()
        self._seen: set[str] = set()
        self._progress_at = time.monotonic()

    def __getitem__(self, name: str) -> Participant:
        return self.supervisor.participants[name]

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls,
        folder: Path,
        trainers: Sequence[Node],
        validators: Sequence[Node],
        listener: Listener = lambda *_: None,
        *,
        cleanup: bool = False,
        listen: str = "",
    ) -> AsyncIterator[Self]:
        """Start the network and fund the participants. All processes are stopped on exit.

        Args:
            folder: An empty directory. It receives `logs` and one data directory per participant, by name.
            trainers: Started by `open_job`.
            validators: Started by `open_job`.
            listener: Called with the participant's name for every JSON event.
            cleanup: Whether to delete the large directories of trainers and validators on exit.
            listen: HOST:PORT of the bootstrap peer; loopback by default.
        """
        self = cls(folder, trainers, validators, listener)
        async with contextlib.AsyncExitStack() as stack:
            for node in (*trainers, *validators) if cleanup else ():
                stack.callback(shutil.rmtree, self.folder / node.name, ignore_errors=True)
            await stack.enter_async_context(self.supervisor.running())
            await self._spawn(
                Node("serve", env={"HYDRA_LISTEN": listen, "HYDRA_RPC": ""}),
                NODE,
                "node",
                "start",
                "--foreground",
                "--locked",
            )
            chain = await start_chain(self.supervisor, "embedded", self.folder / "chain")
            await asyncio.to_thread(self._deploy, Rpc(chain.rpc_url), Wallet.from_key(chain.deployer_key()))
            peer, self.rpc_url = await self.event("serve", "serving"), chain.rpc_url
            self._network |= {"HYDRA_RPC": chain.rpc_url, "HYDRA_BOOTSTRAP": peer["address"]}
            api = read_api_address(Path(peer["data_dir"]))
            await stack.enter_async_context(facts.archiving(self.client.history, api))
            with IpfsClient(api) as self.ipfs:
                yield self

    async def command(self, *arguments: str) -> Participant:
        """Run a `hydra-node` command to completion as the sponsor, before `open_job` or after `finish`."""
        sponsor = await self._spawn(Node(SPONSOR), NODE, *arguments)
        await self.until(lambda: not sponsor.running, " ".join(arguments[:2]))
        await sponsor.wait_exit(self.stall_seconds)
        return sponsor

    async def open_job(self, *arguments: str) -> None:
        """Run `job create` with `arguments`, start the validators and trainers, and wait until the job is open."""
        for node in self.validators:
            await self._spawn(node, VALIDATOR, "run", *STAKE)
        for node in self.validators:
            await self.event(node.name, "staked")
        # The draw counts only earlier stake.
        await self._spawn(Node(SPONSOR), NODE, "job", "create", *arguments, "--yes")
        for node in self.trainers:
            await self._spawn(node, NODE, "stake-and-train", *STAKE)
        await self.event(SPONSOR, "job_created")

    async def kill_and_restart(self, name: str) -> None:
        """Kill a participant with SIGKILL and run the same command again."""
        self._may_fail.add(name)
        await self.supervisor.kill(name)
        await self.supervisor.restart(name)
        self._may_fail.remove(name)

    async def finish(self) -> Outcome:
        """Wait until the job is settled and the honest trainers have claimed, then read the outcome from the chain."""
        await self.event(SPONSOR, "job_settled")
        sources = facts.Sources(self.client, self.client.history, self.ipfs, {})
        await asyncio.to_thread(sources.history.refresh)
        job = sources.job(Kind.TRAINING)
        steps = facts.step_records(await asyncio.to_thread(facts.posted_segments, sources, job))
        names = [SPONSOR, *(node.name for node in self.trainers if node.honest)]
        await self.until(lambda: not any(self[name].running for name in names), "the claims and the refund")
        return await asyncio.to_thread(self._outcome, sources, job, list(steps.values()))

    async def event(self, name: str, kind: str) -> Event:
        """Wait until a participant has emitted an event of this kind, and return the latest."""
        return await self.until(lambda: self[name].last(kind), f"{kind} from {name}")

    async def until(self, condition: Callable[[], T | None], what: str) -> T:
        """Wait until `condition` returns a true value, and return it. `what` names it in errors."""
        self._progress_at = time.monotonic()
        while True:
            for each in self.supervisor.participants.values():
                if each.exit_status and each.name not in self._may_fail:
                    raise each.failure(f"exited with status {each.exit_status}")
            if result := condition():
                return result
            if time.monotonic() - self._progress_at > self.stall_seconds:
                latest = {name: each.events[-1:] for name, each in self.supervisor.participants.items()}
                raise ParticipantFailedError(
                    f"no progress for {self.stall_seconds:.0f} s while waiting for {what}; latest events: {latest}",
                    remedy=f"see {self.supervisor.log_dir}",
                )
            await asyncio.sleep(POLL_SECONDS)

    def peer(self, name: str) -> str:
        """Return the peer ID by which step records name a trainer, or "" for other participants."""
        return str((self[name].last("trainer_started") or {}).get("peer", ""))

    def _on_event(self, name: str, event: Event) -> None:
        # Retry loops repeat their events, which is not progress.
        if (key := f"{name} {event}") not in self._seen:
            self._seen.add(key)
            self._progress_at = time.monotonic()
        self._listener(name, event)

    def _deploy(self, rpc: Rpc, wallet: Wallet) -> None:
        names = [SPONSOR, *(node.name for node in (*self.trainers, *self.validators))]
        self._addresses = {name: create_wallet(self.folder / name) for name in names}
        sender = Sender(rpc, wallet, self.folder / "deployer")
        self.client = ChainClient(rpc, deploy(rpc, sender, self.folder / "deployment.json", PARAMETERS))
        fund(sender, self.client.deployment, dict.fromkeys(self._addresses.values(), FUNDS))

    async def _spawn(self, node: Node, module: str, *arguments: str) -> Participant:
        if not node.honest:
            self._may_fail.add(node.name)
        home = self.folder / node.name
        env = {
            "HYDRA_HOME": str(home),
            "HYDRA_DATA_DIR": str(home),
            "HYDRA_WALLET": node.name,
            "HYDRA_KEYSTORE": str(home / "keystore"),
            "HYDRA_PASSWORD_FILE": str(home / "password"),
            "HYDRA_DEPLOYMENT": str(self.folder / "deployment.json"),
        }
        command = [*node.wrapper, *python_command("-m", module, *arguments, *node.arguments, "--json")]
        return await self.supervisor.start(node.name, command, {**env, **self._network, **node.env})

    def _outcome(self, sources: facts.Sources, job: int, steps: list[StepRecord]) -> Outcome:
        sources.history.refresh()
        terms = self.client.training.terms(job)
        if len(steps) != terms.steps:
            raise facts.MissingDataError(f"job {job} ended with the records of {len(steps)} of {terms.steps} steps")
        samples: Counter[str] = Counter()
        for step in steps:
            samples.update(dict(zip(step.contributors, step.samples, strict=True)))
        accounts = {}
        for node in (*self.trainers, *self.validators):
            address, count = self._addresses[node.name], samples[self.peer(node.name)]
            slashed = sum(sources.slashed(role, address) for role in Role)
            accounts[node.name] = Account(count, count * terms.rate_per_sample, sources.paid(address), slashed)
        return Outcome(job, steps, accounts)
