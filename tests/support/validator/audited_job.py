"""A training job on a test chain, with production validators and trainers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from examples.demo.adversaries.gradients import Adversary
from examples.demo.adversaries.trainer import CheatingWorkload
from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import Accepted, Accused, JobEnded, ResultProposed, RoundSettled
from hydra_node.chain.bindings.structs import JobTerms, TrainingTerms
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.datasets import campaign_manifest, items
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.protocol import settlements
from hydra_node.protocol.claims import claim_everything
from hydra_node.protocol.jobs import certification_timing, registration
from hydra_node.protocol.jobs.certified_head import CertifiedHead, certified_head_of
from hydra_node.protocol.jobs.job_files import TrainingJob
from hydra_node.protocol.jobs.peer_discovery import discover_peers
from hydra_node.protocol.jobs.segments import SignedStep
from hydra_node.runner import accusations
from hydra_node.trainer.agent import BannedError, train
from hydra_node.trainer.options import TrainerOptions
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import Services
from hydra_validator.validator import Validator
from tests.support.chain.committee import skip_time
from tests.support.items import array_view, from_arrays
from tests.support.progress import stall_timeout
from tests.support.training.cheats import cheating_collective
from tests.support.training.loading import load
from tests.support.training.programs import mlp_program, publish, spec_of
from tests.support.validator.agents import Agent
from tests.support.validator.scripted_swarm import FIELDS
from tests.support.validator.validators import HUNG_SECONDS, HYDRA, POLL_SECONDS, World, digits_files

RATE, FEE, STAKE = HYDRA // 100, 20 * HYDRA, 100 * HYDRA
FUNDS = 10_000 * HYDRA
TICKET = 50 * HYDRA
"""A committee whose seats have 18 tickets in all draws exactly those, because each is one stratum of the stake."""
BLOCK_SECONDS = 1.0
ADAMW = {"name": "adamw", "lr": 0.01}
VIEW = array_view((8, 8), classes=10, scale=16)


class Seat(NamedTuple):
    """A validator that runs in the test's process. A quorum has 12 tickets."""

    tickets: int = 18
    agent: type[JobAgent] = JobAgent


def publish_dataset(host: Host, file: Path) -> str:
    with np.load(file) as arrays:
        found = from_arrays(VIEW, arrays["X"], arrays["y"])
    payload = host.ipfs.add(items.pack(found))
    entry = campaign_manifest.ManifestEntry(
        payload=payload, contributor="0x" + "00" * 20, submission=1,
        accepted=tuple(range(len(found))), scores=(1,) * len(found),
    )  # fmt: skip
    return str(
        campaign_manifest.save(
            host.ipfs,
            campaign_manifest.Manifest(columns=VIEW.columns, license="CC0-1.0", rule="test", entries=(entry,)),
        )
    )


@dataclass
class AuditedJob:
    """A job, its sponsor's `host`, and the `agents` that run in this process, by name."""

    world: World
    host: Host
    sponsor: ChainClient
    job: TrainingJob
    names: Sequence[str]
    agents: dict[str, Agent] = field(default_factory=dict)
    _clients: dict[str, ChainClient] = field(default_factory=dict)

    @property
    def head(self) -> CertifiedHead:
        return certified_head_of(self.sponsor.history, self.job.job_id)

    def client(self, name: str) -> ChainClient:
        if name not in self._clients:
            self._clients[name] = self.sponsor if name == "sponsor" else self.world.client(name)
        return self._clients[name]

    def validate(self, name: str, kind: type[JobAgent] = JobAgent, stake: int = 0, *, discovers: bool = False) -> Agent:
        """Start or restart a validator. One that `discovers` finds the others on chain, as the command does."""
        agent, client = self._agent(name), self.client(name)

        async def work(host: Host) -> None:
            services = Services.create(host, client, agent.report)
            async with discover_peers(host.node, client) if discovers else contextlib.nullcontext():
                await Validator(services, SecretStore(agent.folder / "secrets"), stake, agent_class=kind).run()

        agent.start(self.host, work)
        return agent

    async def train(self, name: str, adversary: Adversary | None = None, device: str = "cpu") -> Agent:
        """Start a trainer, and wait until it has joined."""
        agent, client = self._agent(name), self.client(name)
        options = TrainerOptions(agent.folder, self.job.job_id, STAKE, worker=WorkerOptions(device=device))
        if adversary is not None:
            options = replace(options, workload=partial(CheatingWorkload, adversary))

        async def work(host: Host) -> None:
            with contextlib.suppress(BannedError):
                await train(host, client, options, agent.report)

        agent.start(self.host, work)
        await self.until(lambda: agent.reported("joined"), f"the joining of {name}")
        return agent

    async def accuse(self, name: str, step: SignedStep, state: TrainState) -> Accused:
        """Accuse a step, with a file that the sponsor's host serves."""
        charge = accusations.AccusedPart(step)
        cid = await asyncio.to_thread(accusations.publish_evidence, self.host.ipfs, charge, state, "accused")
        return await self.accuse_file(name, cid)

    async def accuse_file(self, name: str, cid: str) -> Accused:
        client = self.client(name)
        await asyncio.to_thread(registration.stake_up_to, client, STAKE // 4)
        receipt = await asyncio.to_thread(client.training.accuse, self.job.job_id, Role.TRAINER, cid)
        return receipt.event(Accused)

    async def until[T](self, probe: Callable[[], T], what: str) -> T:
        """Return the first truthy result of `probe`. Fail at once if an agent does, and later if all fall silent."""
        try:
            async with stall_timeout(HUNG_SECONDS) as note_progress:
                while True:
                    note_progress(self._progress())
                    for agent in self.agents.values():
                        agent.raise_if_failed()
                    await asyncio.to_thread(self.sponsor.history.refresh)
                    found = probe()
                    if found:
                        return found
                    await asyncio.sleep(3 * POLL_SECONDS)
        except TimeoutError:
            raise AssertionError(f"{what} did not happen, nor anything else for {HUNG_SECONDS:.0f} s") from None

    async def event[E: ContractEvent](self, kind: type[E], /, **values: Any) -> E:
        return (await self.until(lambda: self.sponsor.history.find(kind, **values), kind.__name__))[0]

    async def certified(self, steps: int) -> None:
        await self.until(lambda: self.head.step >= steps, f"the certification of {steps} steps")

    async def skip_to(self, timestamp: int) -> None:
        await asyncio.to_thread(lambda: skip_time(self.sponsor, max(0, timestamp - chain_time(self.sponsor.rpc))))

    async def skip_to_interim_round(self) -> None:
        await self.skip_to(await asyncio.to_thread(self.sponsor.settlements.next_round_at, self.job.job_id))

    async def skip_appeals(self, number: int) -> None:
        """Wait for the committee's result of a round, and let its appeal period pass."""
        await self.skip_to((await self.event(ResultProposed, round=number)).appeal_end)

    async def settled(self, number: int) -> settlements.SettlementDocument:
        """Wait for a round's final result."""
        return await asyncio.to_thread(settlements.read, self.host.ipfs, await self.event(RoundSettled, round=number))

    async def profit(self, name: str) -> int:
        """Claim after the job has ended, and return the change of an account's tokens and stake, in wei."""
        await self.event(JobEnded)
        client = self.client(name)
        if name in self.agents and self.agents[name].reported("joined"):
            await self.until(lambda: not self.agents[name].is_running, f"the claim of {name}")
        await claim_everything(client, self.host.ipfs)
        await asyncio.to_thread(actions.collect, client)

        def holdings() -> int:
            stake = sum(client.stakes.stake_of(role, client.address) for role in Role)
            return client.token.balance_of(client.address) + stake

        return await asyncio.to_thread(holdings) - FUNDS

    async def close(self) -> None:
        await asyncio.gather(*(agent.stop() for agent in self.agents.values()))
        for name, agent in self.agents.items():  # pytest shows this only if the test failed
            lines = [f"{event['time']} {event['text']}" for event in agent.events if event["text"]]
            print(name, *lines[-60:], sep="\n  ")

    def _progress(self) -> int:
        """Return a number that grows with every event that a trainer or a validator reports."""
        in_this_process = sum(len(agent.events) for agent in self.agents.values())
        return in_this_process + self.world.logged_bytes()

    def _agent(self, name: str) -> Agent:
        return self.agents.setdefault(name, Agent(self.world.folder / name / "data"))


async def keep_mining(world: World) -> None:
    """Let time pass on a chain that otherwise mines only when it gets a transaction."""
    while True:
        await asyncio.sleep(BLOCK_SECONDS)
        await asyncio.to_thread(world.rpc.request, "evm_mine")


@contextlib.asynccontextmanager
async def audited_job(
    world: World,
    validators: Mapping[str, Seat | Sequence[str]],
    *others: str,
    images: int = 120,
    dataset: Callable[[Host], str] | None = None,
    shape: tuple[int, ...] = (8, 8),
    hidden: tuple[int, ...] = (5,),
    classes: int = 10,
    first_gradient: str = "",
    rate: int = RATE,
    stall_seconds: int = 600,
    duration: int = 7 * 86_400,
    window: int = 3600,
    **changes: Any,
) -> AsyncIterator[AuditedJob]:
    """Fund everyone, start the `validators`, and open a job whose spec has the given `changes`.

    A validator without a `Seat` is a process, and is given by its options. A `first_gradient` replaces the true one.
    Those with a `Seat` wait `stall_seconds` for a step. In place of so many `images` of digits, `dataset` may
    publish samples of another `shape`.
    """
    names = ("sponsor", *validators, *others)
    seats = {name: each for name, each in validators.items() if isinstance(each, Seat)}
    world.fund(*names)
    # Agents block these threads while they wait for their storage nodes, which need such threads too.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(8 * len(names)))
    async with contextlib.AsyncExitStack() as stack:
        clock = certification_timing.DEVNET_TIMING._replace(min_stall_seconds=stall_seconds)
        stack.enter_context(mock.patch.object(certification_timing, "DEVNET_TIMING", clock))
        stack.enter_context(mock.patch("hydra_node.trainer.session.Collective", cheating_collective))
        host = await stack.enter_async_context(Host.start(world.folder / "host"))
        for name, seat in seats.items():
            await asyncio.to_thread(actions.stake, world.client(name), Role.VALIDATOR, seat.tickets * TICKET)
        processes = [
            world.validator(name, str(host.address), *options)
            for name, options in validators.items()
            if not isinstance(options, Seat)
        ]
        for process in processes:
            await process.wait_for("staked")

        dataset = dataset or partial(publish_dataset, file=digits_files(world.folder, images)["honest"])
        data = await asyncio.to_thread(dataset, host)
        fields = {**FIELDS, "dataset": data, "optimizer": ADAMW, "micro_batch": 4, **changes}
        program = await asyncio.to_thread(mlp_program, shape, hidden, classes, **fields)
        made = spec_of(await asyncio.to_thread(publish, host.ipfs, program))
        made = made.replace(first_gradient=first_gradient or made.first_gradient)
        sponsor, cid = world.client("sponsor"), await asyncio.to_thread(host.ipfs.add, made.canonical_bytes())
        offer = JobTerms(made.digest(), str(cid), 400 * HYDRA, FEE, duration=duration, window=window)
        terms = TrainingTerms(rate, STAKE, made.steps, made.min_trainers, made.seats)
        await asyncio.to_thread(skip_time, sponsor, 2)  # the stake matures
        job_id = await asyncio.to_thread(actions.open_job, sponsor, offer, terms)

        job = AuditedJob(world, host, sponsor, await asyncio.to_thread(load, sponsor, host.ipfs, job_id), names)
        if not world.block_time:
            tasks = TaskOwner()
            stack.push_async_callback(tasks.close)
            tasks.start(keep_mining(world))
        stack.push_async_callback(job.close)
        for name, seat in seats.items():
            job.validate(name, seat.agent)
        await job.until(lambda: len(sponsor.history.find(Accepted)) == len(validators), "the committee's acceptance")
        yield job
