"""Friends start a network, collect data, and then train job after job, while their machines sleep, crash and return.

They have the built wheel, and type the commands of docs/how-to/testnet.md. One of four validators leaves for good in
the first job, and one trainer cheats. A seed fixes the data and the sequence of faults, but what a fault interrupts
also depends on timing. Each machine's files and logs stay in build/rehearsal/seed-N.
"""

import asyncio
import itertools
import os
import random
import shutil
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from harness.homes import Homes
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import JobEvent
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.models.huggingface import base_model
from hydra_node.protocol.scoring_models import catalog
from hydra_node.roles.sponsor.campaigns.review import moderation
from hydra_node.system.filesystem import private_directory
from tests.rehearsal import books
from tests.rehearsal.chain import CHAIN_ID, SUPPLY, PublicChain, public_chain
from tests.rehearsal.footprint import Footprint, idle_footprints
from tests.rehearsal.machines import (
    CHEAT,
    CONTRIBUTORS,
    GATEWAY,
    GUESTS,
    HONEST_TRAINERS,
    INSTALLATIONS,
    MACHINES,
    PHONE,
    PROVIDER,
    SPONSOR,
    VALIDATORS,
    VOLUNTEER,
    WINDOWS,
    WITH_WALLETS,
    Friends,
    Machine,
)
from tests.rehearsal.mishaps import Mishap, Mishaps
from tests.support.browser import require_browser
from tests.support.chain.drand import PUBLIC_KEY
from tests.support.chain.faults import HOSTED_FAULTS
from tests.support.growth import MAX_SLOPES, slope
from tests.support.paths import ROOT
from tests.support.seeds import SEED

MINUTES = float(os.environ.get("HYDRA_MINUTES", "60"))
STAGE_SECONDS = 2400  # catches hangs, which nodes that keep reporting outages would hide
CAMPAIGN = 1
MIN_JOBS = 3
MAX_GROWTH = 1.1
NOISE = {"memory": 12e6, "threads": 4, "open_files": 3}
"""By how much two measurements of a machine may differ without a leak. More jobs make the test of the slope sharper."""
SUBMITTED_ROWS = 30
CHECKS_OF_THE_CHAIN = ("chain", "history", "logs", "transactions", "seeds", "clock", "fees", "balance")
*STAYING, LEAVING = VALIDATORS
DAEMONS = (*STAYING, *HONEST_TRAINERS)
VICTIMS = (*DAEMONS, SPONSOR, PHONE)
FRAGILE = (SPONSOR, STAYING[-1], HONEST_TRAINERS[SEED % len(HONEST_TRAINERS)])
"""The only machines that crash outside the first job. A crash would hide a leak of memory or files on the others."""

pytestmark = [pytest.mark.stress, pytest.mark.timeout(0)]


async def test_friends_run_a_network() -> None:
    chromium = require_browser()
    for model in (catalog.TEXT_ENCODER, catalog.LANGUAGE_MODEL, moderation.MODEL):
        base_model.locate(model, print)
    folder = INSTALLATIONS / f"seed-{SEED}"
    shutil.rmtree(folder, ignore_errors=True)
    provider = MACHINES.index(PROVIDER)
    with (
        Homes([machine.site for machine in MACHINES]) as network,
        network.joined(provider),
        public_chain(private_directory(folder), network.address(provider), SEED) as chain,
    ):
        friends = Friends(folder, network)
        async with friends.running(), asyncio.TaskGroup() as group:
            mining = group.create_task(chain.mine(SEED, len(CONTRIBUTORS)))
            try:
                await Rehearsal(friends, chain, chromium).play()
            finally:
                mining.cancel()
                for machine in (*WITH_WALLETS, PHONE):
                    friends.power_off(machine)


@dataclass
class Rehearsal:
    """The story. `footprints` and `earnings` have an entry for each training job, and the latter is by wallet."""

    friends: Friends
    chain: PublicChain
    chromium: str
    started: float = field(default_factory=time.monotonic)
    footprints: list[dict[Machine, Footprint]] = field(default_factory=list)
    earnings: list[Counter[str]] = field(default_factory=list)

    async def play(self) -> None:
        mishaps = Mishaps(self.friends, SEED, self.say)

        async def with_mishaps(stage: Coroutine[None, None, None], fragile: Iterable[Machine]) -> None:
            async with asyncio.timeout(STAGE_SECONDS), asyncio.TaskGroup() as group:
                await mishaps.strike_until(group.create_task(stage), VICTIMS, set(fragile))

        async with asyncio.timeout(STAGE_SECONDS):
            await self.found_network()
            await self.start_nodes()
        await with_mishaps(self.collect_data(), FRAGILE)
        end = time.monotonic() + 60 * MINUTES
        for job in itertools.count(CAMPAIGN + 1):
            await with_mishaps(self.train(job), FRAGILE if self.earnings else WITH_WALLETS)
            async with asyncio.timeout(STAGE_SECONDS):
                await self.check_pay(job)
                await asyncio.gather(self.verify(job), self.measure(job), self.settle(job))
                await self.check_books(job)
            if time.monotonic() > end and len(self.earnings) >= MIN_JOBS:
                break

        self.check_outcome()
        self.check_health()
        assert {Mishap.SLEEP, Mishap.CRASH} <= set(mishaps.happened)

    async def found_network(self) -> None:
        friends, chain = self.friends, self.chain
        self.say("creating wallets and deploying")
        friends.variables |= {"RPC": chain.endpoint.url, "TOKEN": chain.token.address}
        friends.settings["HYDRA_DRAND"] = chain.drand
        await on_each(WITH_WALLETS, lambda machine: friends.run(machine, "hydra-node wallet new"))
        chain.give_ether(friends.address(SPONSOR))
        await asyncio.to_thread(chain.token.transfer, friends.address(SPONSOR), SUPPLY)

        await friends.run(SPONSOR, "hydra-node config set rpc")
        local = (f"--set=drand_key={PUBLIC_KEY}", "--set=max_disk_bytes=5000000000")
        await friends.run(SPONSOR, "hydra-node deploy", *local, "--yes")
        await friends.run(SPONSOR, "hydra-node config set deployment")
        chain.client = ChainClient(chain.rpc, Deployment.load(friends.home(SPONSOR) / "network.json"))
        invitation = await friends.run(SPONSOR, "hydra-node invite")
        friends.variables["LINK"] = invitation.events[-1]["link"]

        async def welcome(guest: Machine) -> None:
            await friends.run(guest, "hydra-node join", "--yes")
            chain.give_ether(friends.address(guest))
            await friends.run(SPONSOR, "hydra-node transfer", "--yes", FRIEND=friends.address(guest))

        self.say("friends join, and receive tokens")
        await on_each(GUESTS, welcome)

    async def start_nodes(self) -> None:
        friends = self.friends

        async def validate(machine: Machine) -> None:
            validator = await friends.start(machine, "hydra-validator run", "--yes")
            await friends.event(validator.name, "matured")

        self.say("starting validators, trainers and the gateway")
        await on_each(VALIDATORS, validate)
        await on_each((SPONSOR, VALIDATORS[0], VOLUNTEER, WINDOWS), self.consult_doctor)  # one of each installation
        await friends.start(WINDOWS, "hydra-node stake-and-train", "--yes")
        await friends.start_module(CHEAT, "cheat", str(CHAIN_ID))
        gateway = await friends.start(GATEWAY, "hydra-node gateway", "--yes")
        await friends.run(VOLUNTEER, "hydra-node volunteer start", "--yes")
        await friends.event(gateway.name, "gateway")
        invitation = await friends.run(GATEWAY, "hydra-node device invite", "--yes")
        link = (await friends.event(invitation.name, "invitation"))["link"]
        await friends.start_module(PHONE, "phone", self.chromium, link)

    async def consult_doctor(self, machine: Machine) -> None:
        doctor = await self.friends.start(machine, "hydra-node doctor")
        self.friends.may_fail.add(doctor.name)  # it rightly complains of the endpoint, and of the skipped time
        findings = (await self.friends.event(doctor.name, "doctor"))["items"]
        assert not [each for each in findings if each["problem"] and each["check"] not in CHECKS_OF_THE_CHAIN]

    async def collect_data(self) -> None:
        friends = self.friends
        header, *rows = (ROOT / "examples" / "demo" / "requests.csv").read_text(encoding="utf-8").splitlines()
        random.Random(SEED).shuffle(rows)
        for machine in CONTRIBUTORS:
            own = [rows.pop() for _ in range(SUBMITTED_ROWS)]
            (friends.home(machine) / "mine.csv").write_text("\n".join([header, *own]), encoding="utf-8")
        (friends.home(SPONSOR) / "examples.csv").write_text("\n".join([header, *rows]), encoding="utf-8")

        self.say("the campaign begins")
        campaign = await friends.start(SPONSOR, "hydra-node campaign create", "--yes")
        await self.on_chain(events.JobOpened, CAMPAIGN)
        await on_each(CONTRIBUTORS, lambda machine: friends.run(machine, "hydra-node data submit", "--yes"))
        await friends.succeeds(campaign)
        for machine in CONTRIBUTORS:
            await self.on_chain(events.Claimed, CAMPAIGN, account=friends.address(machine))
            pay = books.paid(self.client, CAMPAIGN, friends.address(machine))
            self.say(f"{machine.name} earned {self.client.currency.format(pay)} for its data")

    async def train(self, job: int) -> None:
        self.say(f"job {job} begins")
        sponsor = await self.friends.start(SPONSOR, "hydra-node job create", f"--seed={SEED + job}", "--yes")
        await self.on_chain(events.Certified, job)
        self.say(f"job {job} has its first certificate")
        if not self.earnings:
            self.say(f"{LEAVING.name} leaves for good")
            self.friends.power_off(LEAVING)
            self.chain.departed = self.friends.address(LEAVING)
        await self.on_chain(events.RoundOpened, job)
        self.say(f"job {job} is trained")
        await self.friends.succeeds(sponsor)

    async def check_pay(self, job: int) -> None:
        friends, client = self.friends, self.client
        owed = await asyncio.to_thread(books.owed, friends, client, job)
        self.earnings.append(owed)
        for machine in (*HONEST_TRAINERS, CHEAT):
            wallet = friends.address(machine)
            if owed[wallet]:
                await self.on_chain(events.Claimed, job, account=wallet)
            assert books.paid(client, job, wallet) == owed[wallet], machine.name
            self.say(f"job {job} paid {machine.name} in full: {client.currency.format(owed[wallet])}")

    async def verify(self, job: int) -> None:
        """A replay must find a false step if and only if work of the cheat was certified."""
        friends = self.friends
        await friends.run(SPONSOR, "hydra-node job export", JOB=str(job))
        replay = await friends.start(SPONSOR, "hydra-node job verify", JOB=str(job))
        if self.earnings[-1][friends.address(CHEAT)]:
            friends.may_fail.add(replay.name)
            await friends.exits(replay.name)
            verdict = replay.last("false_step")
            assert verdict and list(verdict["culprits"]) == [friends.address(CHEAT)]
            self.say(f"job {job} is replayed, and step {verdict['step']} names the cheat")
        else:
            await friends.succeeds(replay)
            verdict = replay.last("verified")
            assert verdict and verdict["model"]
            self.say(f"job {job} is replayed, and leads to the published model")

    async def measure(self, job: int) -> None:
        await self.on_chain(events.JobEnded, job, final=True)  # nodes delete nothing earlier
        self.footprints.append(await idle_footprints(self.friends, DAEMONS))
        for machine, footprint in self.footprints[-1].items():
            self.say(f"{machine.name} idles with {footprint}")

    async def settle(self, job: int) -> None:
        if job == CAMPAIGN + 1:
            await self.friends.run(LEAVING, "hydra-node claim")  # it may have left before it collected a fee
        await self.friends.until(lambda: not books.uncollected(self.client), "the collection of fees and refunds")

    async def check_books(self, job: int) -> None:
        friends, client = self.friends, self.client
        books.check_nothing_was_paid_twice(friends, client, job)

        payout = self.wallet_of_the_phone()
        await friends.until(lambda: client.token.balance_of(payout) >= self.wages_of_the_phone(), "the phone's pay")
        await asyncio.to_thread(books.check_balance, client, [*map(friends.address, WITH_WALLETS), payout])
        self.say(f"the books balance after job {job}")

    def wallet_of_the_phone(self) -> str:
        started = self.friends.commands[PHONE][0].last("computing")
        assert started
        return str(started["payout"])

    def wages_of_the_phone(self) -> int:
        reports = (event for command in self.friends.commands[GATEWAY] for event in command.events)
        by_job = {event["job"]: int(event["browsers_wei"]) for event in reports if event["event"] == "gateway_result"}
        return sum(by_job.values())

    def check_outcome(self) -> None:
        show = self.client.currency.format
        loss = books.loss_of_the_cheat(self.friends, self.client)
        received = self.client.token.balance_of(self.wallet_of_the_phone())
        assert loss > 0
        assert received >= self.wages_of_the_phone() > 0
        self.say(f"the cheat lost {show(loss)}, and the phone earned {show(received)}")

    def check_health(self) -> None:
        friends, endpoint = self.friends, self.chain.endpoint
        self.say(f"the endpoint had {endpoint.seen.total():,} faults in {endpoint.requests.total():,} requests")
        assert endpoint.seen.keys() == {*HOSTED_FAULTS, "limit", "reorg"}
        recent = self.earnings[-2] + self.earnings[-1]
        assert all(recent[friends.address(machine)] for machine in HONEST_TRAINERS), "a trainer has not come back"
        assert not friends.commands[PHONE][0].last("page_error")
        assert not [log for log in friends.folder.rglob("*.log") if b"Traceback" in log.read_bytes()]

        second, last = self.footprints[1], self.footprints[-1]
        growth = {
            f"{machine.name}'s {name}": getattr(last[machine], name) / getattr(second[machine], name)
            for machine in DAEMONS
            for name in (["disk"] if machine in FRAGILE else ["disk", "memory", "open_files"])
        }
        self.say("since the second job: " + ", ".join(f"{name} {ratio - 1:+.0%}" for name, ratio in growth.items()))
        assert max(growth.values()) <= MAX_GROWTH

        # A share of the total hides a steady leak in a large process. The first job also loads libraries.
        for machine in set(DAEMONS).difference(FRAGILE):
            series = [footprints[machine] for footprints in self.footprints[1:]]
            for name, noise in NOISE.items():
                values = [getattr(footprint, name) for footprint in series]
                limit = MAX_SLOPES[name] + noise / (len(values) - 1)
                assert slope(values) <= limit, f"{machine.name}'s {name} grows from job to job: {values}"

    @property
    def client(self) -> ChainClient:
        assert self.chain.client is not None
        return self.chain.client

    async def on_chain(self, kind: type[JobEvent], job: int, *, final: bool = False, **values: str) -> None:
        def has_happened() -> bool:
            return bool(self.client.history.find(kind, job_id=job, final=final, **values))

        await self.friends.until(has_happened, f"{kind.__name__} in job {job}")

    def say(self, text: str) -> None:
        print(f"{timedelta(seconds=round(time.monotonic() - self.started))} {text}", flush=True)


async def on_each(machines: Iterable[Machine], act: Callable[[Machine], Awaitable[object]]) -> None:
    await asyncio.gather(*map(act, machines))
