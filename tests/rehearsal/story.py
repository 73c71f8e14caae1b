"""Friends start a network, collect data, and then train job after job, while their machines sleep, crash and return.

They have the built wheel, and type the commands of a guide. One trainer runs under Wine, and one cheats. A seed fixes
the data and the sequence of faults, but what a fault interrupts also depends on timing. `hosted` and `public` fill in
what differs between the two kinds of network.
"""

import asyncio
import itertools
import random
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from examples.demo.supervision import Participant
from hydra_node.chain.bindings import events
from hydra_node.chain.bindings.base import JobEvent
from hydra_node.chain.contracts.client import ChainClient
from tests.rehearsal import books, footprint, guide
from tests.rehearsal.machines import CHEAT, CONTRIBUTORS, SPONSOR, Friends, Machine
from tests.rehearsal.mishaps import Mishap, Mishaps
from tests.support.seeds import SEED

STAGE_SECONDS = 2400  # catches hangs, which nodes that keep reporting outages would hide
CAMPAIGN = 1
MIN_JOBS = 3
SUBMITTED_ROWS = 30


class Rehearsal(ABC):
    """The story, which `play` tells.

    Attributes:
        GUIDE: The file in docs/how-to whose commands are typed.
        FIRST_JOB: The number of the first training job, which follows the campaigns.
        TRAINERS: The honest trainers.
        DAEMONS: The machines that serve from job to job, and must not grow.
        VICTIMS: The machines that have mishaps.
        FRAGILE: The only machines that crash outside the first job. A crash would hide a leak on the others.
        placeholders: The text to type for each placeholder in the guide.
        client: Reads the chain, once the network is founded.
        phone: The phone's program, once it has started.
        earnings: For each training job, the wei that each wallet has earned.
    """

    GUIDE: ClassVar[str]
    FIRST_JOB: ClassVar[int]
    TRAINERS: ClassVar[Sequence[Machine]]
    DAEMONS: ClassVar[Sequence[Machine]]
    VICTIMS: ClassVar[Sequence[Machine]]
    FRAGILE: ClassVar[Sequence[Machine]]
    client: ChainClient
    phone: Participant

    def __init__(self, friends: Friends, chromium: str) -> None:
        self.friends = friends
        self.chromium = chromium
        self.say = friends.say
        self.mishaps = Mishaps(friends, SEED, self.boot)
        self.placeholders: dict[str, str] = {}
        self.footprints: list[dict[Machine, footprint.Footprint]] = []
        self.earnings: list[Counter[str]] = []

    async def run(self, minutes: float) -> None:
        """Play the story, and switch the machines off however it ends."""
        friends = self.friends
        async with friends.running(), asyncio.TaskGroup() as group:
            watchers = [group.create_task(self.follow_chain()), group.create_task(friends.watch_logs())]
            try:
                await self.play(minutes)
            finally:
                for watcher in watchers:
                    watcher.cancel()
                friends.power_off_all()

    async def play(self, minutes: float) -> None:
        """After collecting data, begin jobs for so many `minutes`, but at least MIN_JOBS."""
        async with asyncio.timeout(STAGE_SECONDS):
            await self.found_network()
        await self.with_mishaps(self.collect_data(), self.FRAGILE)

        end = time.monotonic() + 60 * minutes
        computers = [machine for machine in self.VICTIMS if machine.installation]
        for job in itertools.count(self.FIRST_JOB):
            await self.with_mishaps(self.train(job), computers if job == self.FIRST_JOB else self.FRAGILE)
            async with asyncio.timeout(STAGE_SECONDS):
                await self.check_pay(job)
                await asyncio.gather(self.verify(job), self.measure(job))
                await self.after_job(job)
                await self.check_books(job)
            if time.monotonic() > end and len(self.earnings) >= MIN_JOBS:
                break
        self.check_outcome()

    # What differs between the networks

    @abstractmethod
    async def follow_chain(self) -> None:
        """Keep the history of `client` current, until canceled."""

    @abstractmethod
    async def found_network(self) -> None:
        """Lead from empty machines to running validators and trainers."""

    @abstractmethod
    async def boot(self, machine: Machine) -> None:
        """Restart what ran in the background of a machine that has crashed."""

    @abstractmethod
    async def open_campaign(self) -> Participant:
        """Hand out the data, and return the sponsor's command once the CONTRIBUTORS may submit."""

    @abstractmethod
    async def open_job(self, job: int) -> Participant:
        """Start the sponsor's command."""

    @abstractmethod
    async def disrupt(self, job: int) -> None:
        """Strike an open job with the worst that this kind of network must survive."""

    @abstractmethod
    async def after_job(self, job: int) -> None:
        """Do what is due between jobs."""

    @abstractmethod
    def keeper(self) -> tuple[Machine, Path]:
        """Return the machine and the data directory of a validator that has every job's records."""

    @abstractmethod
    def holders(self) -> tuple[list[str], int]:
        """Return all wallets but the phone's, and the wei that were given to the network."""

    # The stages

    async def with_mishaps(self, stage: Coroutine[None, None, None], fragile: Collection[Machine]) -> None:
        async with asyncio.timeout(STAGE_SECONDS), asyncio.TaskGroup() as group:
            await self.mishaps.strike_until(group.create_task(stage), self.VICTIMS, fragile)

    async def collect_data(self) -> None:
        friends = self.friends
        self.say("the campaign begins")
        campaign = await self.open_campaign()
        await on_each(CONTRIBUTORS, lambda machine: friends.run(machine, self.printed("hydra-node data submit")))
        async with self.mishaps.turn:
            await friends.run(SPONSOR, self.printed("hydra-node job cancel"))
        self.say("the campaign is closed")
        await friends.succeeds(campaign)
        for machine in CONTRIBUTORS:
            await self.on_chain(events.Claimed, CAMPAIGN, account=friends.address(machine))
            pay = books.paid(self.client, CAMPAIGN, friends.address(machine))
            self.say(f"{machine.name} earned {self.client.currency.format(pay)} for its data")

    async def train(self, job: int) -> None:
        self.say(f"job {job} begins")
        sponsor = await self.open_job(job)
        await self.on_chain(events.JobOpened, job)
        if job == self.FIRST_JOB:
            await self.disrupt(job)
        await self.friends.succeeds(sponsor)
        await self.on_chain(events.JobEnded, job)

    async def check_pay(self, job: int) -> None:
        friends, client = self.friends, self.client
        owed = await asyncio.to_thread(books.owed, friends, client, job, *self.keeper())
        self.earnings.append(owed)
        for machine in (*self.TRAINERS, CHEAT):
            wallet = friends.address(machine)
            await self.is_paid(job, wallet, owed[wallet])
            self.say(f"job {job} paid {machine.name} in full: {client.currency.format(owed[wallet])}")

    async def verify(self, job: int) -> None:
        """A replay must find a false step if and only if work of the cheat was certified."""
        friends = self.friends
        replay = await friends.start(SPONSOR, f"hydra-node job verify {job}")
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
        self.footprints.append(await footprint.of_idle(self.friends, self.DAEMONS))
        for machine, held in self.footprints[-1].items():
            self.say(f"{machine.name} idles with {held}")
            assert held.threads, f"nothing runs on {machine.name} any more"

    async def check_books(self, job: int) -> None:
        friends, client = self.friends, self.client
        await friends.until(lambda: not books.uncollected(client), "the collection of fees and refunds")
        books.check_nothing_was_paid_twice(client, job)
        wallets, supply = self.holders()
        await asyncio.to_thread(books.check_balance, client, [*wallets, self.wallet_of_the_phone()], supply)
        self.say(f"the books balance after job {job}")

    def check_outcome(self) -> None:
        friends, show = self.friends, self.client.currency.format
        loss = books.loss_of_the_cheat(self.client, friends.address(CHEAT))
        received = self.client.token.balance_of(self.wallet_of_the_phone())
        self.say(f"the cheat lost {show(loss)}, and the phone earned {show(received)}")
        assert loss > 0
        assert received > 0

        recent = self.earnings[-2] + self.earnings[-1]
        assert all(recent[friends.address(machine)] for machine in self.TRAINERS), "a trainer has not come back"
        assert {Mishap.SLEEP, Mishap.CRASH} <= set(self.mishaps.happened)
        friends.check_logs()
        footprint.check_growth(self.footprints[1:], self.FRAGILE, self.say)  # the first job also loads libraries

    # Helpers

    def printed(self, beginning: str, placeholders: Mapping[str, str] | None = None) -> str:
        """Return the guide's command that has this `beginning`."""
        return guide.command(self.GUIDE, beginning, {**self.placeholders, **(placeholders or {})})

    def hand_out(self, table: str, row_counts: Mapping[Machine, int]) -> None:
        """Give each machine so many rows of a CSV text as mine.csv, and the sponsor the rest as examples.csv."""
        header, *rows = table.splitlines()
        random.Random(SEED).shuffle(rows)
        for machine, count in row_counts.items():
            own = [rows.pop() for _ in range(count)]
            (self.friends.home(machine) / "mine.csv").write_text("\n".join([header, *own]), encoding="utf-8")
        (self.friends.home(SPONSOR) / "examples.csv").write_text("\n".join([header, *rows]), encoding="utf-8")

    def wallet_of_the_phone(self) -> str:
        started = self.phone.last("contributing")
        assert started
        return str(started["payout"])

    async def consult_doctor(self, machine: Machine, excused: Collection[str] = ()) -> None:
        doctor = await self.friends.start(machine, "hydra-node doctor")
        self.friends.may_fail.add(doctor.name)
        await self.friends.exits(doctor.name)
        findings = doctor.last("doctor")
        assert findings, f"see {doctor.log}"
        problems = [each for each in findings["items"] if each["problem"] and each["check"] not in excused]
        assert not problems, f"{machine.name}: {problems}"

    async def is_paid(self, job: int, wallet: str, wei: int) -> None:
        """Wait for a wallet's claims, of which a long job has several, and assert that they add up to `wei`."""
        await self.friends.until(lambda: books.paid(self.client, job, wallet) >= wei, f"the pay of {wallet}")
        assert books.paid(self.client, job, wallet) == wei, f"{wallet} was paid too much"

    async def on_chain(self, kind: type[JobEvent], job: int, *, final: bool = False, **values: str) -> None:
        def has_happened() -> bool:
            return bool(self.client.history.find(kind, job_id=job, final=final, **values))

        await self.friends.until(has_happened, f"{kind.__name__} in job {job}")


async def on_each(machines: Iterable[Machine], act: Callable[[Machine], Awaitable[object]]) -> None:
    await asyncio.gather(*map(act, machines))
