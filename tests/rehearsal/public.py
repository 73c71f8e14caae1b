"""The rehearsal of docs/how-to/testnet.md. One of four validators leaves for good, and a phone trains."""

import asyncio
import contextlib
import shlex
from collections.abc import Iterator
from pathlib import Path

from examples.demo.supervision import Participant
from harness.homes import Home, Public
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.collection.review import moderation
from hydra_node.models.huggingface import base_model
from hydra_node.protocol.scoring_models import catalog
from tests.rehearsal.machines import (
    CHEAT,
    CONTRIBUTORS,
    OBSERVER,
    SPONSOR,
    VOLUNTEER,
    WINDOWS,
    Friends,
    Installation,
    Machine,
    connected,
)
from tests.rehearsal.public_chain import CHAIN_ID, SUPPLY, PublicChain, public_chain
from tests.rehearsal.story import CAMPAIGN, SUBMITTED_ROWS, Rehearsal, on_each
from tests.support.chain.drand import PUBLIC_KEY
from tests.support.chain.faults import HOSTED_FAULTS
from tests.support.paths import ROOT
from tests.support.seeds import SEED

VALIDATORS = tuple(Machine(f"validator-{letter}", Public(), Installation.VALIDATOR) for letter in "abcd")
GATEWAY = Machine("gateway", Public(), Installation.BASE)
PHONE = Machine("phone", Home())
*STAYING, LEAVING = VALIDATORS
GUESTS = (*VALIDATORS, VOLUNTEER, WINDOWS, GATEWAY, CHEAT)
WITH_WALLETS = (SPONSOR, *GUESTS)
CHECKS_OF_THE_CHAIN = ("chain", "seeds", "clock", "fees", "balance")
"""Where the doctor rightly complains of the endpoint, and of the skipped time."""


@contextlib.contextmanager
def rehearsal(folder: Path, chromium: str) -> Iterator[Rehearsal]:
    for model in (catalog.TEXT_ENCODER, catalog.LANGUAGE_MODEL, moderation.MODEL):
        base_model.locate(model, print)
    with (
        connected(folder, (*WITH_WALLETS, PHONE)) as friends,
        public_chain(folder, friends.public_ip(OBSERVER), SEED) as chain,
    ):
        yield PublicRehearsal(friends, chromium, chain)


class PublicRehearsal(Rehearsal):
    GUIDE = "testnet.md"
    FIRST_JOB = CAMPAIGN + 1
    TRAINERS = (VOLUNTEER, WINDOWS, GATEWAY)
    DAEMONS = (*STAYING, *TRAINERS)
    VICTIMS = (*DAEMONS, SPONSOR, PHONE)
    FRAGILE = (SPONSOR, STAYING[-1], TRAINERS[SEED % len(TRAINERS)])

    def __init__(self, friends: Friends, chromium: str, chain: PublicChain) -> None:
        super().__init__(friends, chromium)
        self.chain = chain

    async def follow_chain(self) -> None:
        await self.chain.mine(SEED)

    async def found_network(self) -> None:
        friends, chain, printed = self.friends, self.chain, self.printed
        self.say("creating wallets and deploying")
        self.placeholders |= {"$RPC": chain.endpoint.url, "$TOKEN": chain.token.address}
        friends.settings["HYDRA_DRAND"] = chain.drand
        await on_each(WITH_WALLETS, lambda machine: friends.run(machine, printed("hydra-node wallet new")))
        chain.give_ether(friends.address(SPONSOR))
        await asyncio.to_thread(chain.token.transfer, friends.address(SPONSOR), SUPPLY)

        await friends.run(SPONSOR, printed("hydra-node config set rpc"))
        local = (f"--set=drand_key={PUBLIC_KEY}", "--set=max_disk_bytes=5000000000")
        await friends.run(SPONSOR, printed("hydra-node deploy"), *local)
        await friends.run(SPONSOR, printed("hydra-node config set deployment"))
        self.client = chain.client = ChainClient(chain.rpc, Deployment.load(friends.home(SPONSOR) / "network.json"))
        invited = await friends.run(SPONSOR, printed("hydra-node invite"))
        self.placeholders["$LINK"] = invited["invite"]["link"]

        async def welcome(guest: Machine) -> None:
            await friends.run(guest, printed("hydra-node join"))
            chain.give_ether(friends.address(guest))
            await friends.run(SPONSOR, printed("hydra-node transfer", {"$FRIEND": friends.address(guest)}))

        self.say("friends join, and receive tokens")
        await on_each(GUESTS, welcome)
        await self.start_nodes()

    async def start_nodes(self) -> None:
        friends, printed = self.friends, self.printed

        async def validate(machine: Machine) -> None:
            command = printed("hydra-validator run", {"$PUBLIC_IP": friends.public_ip(machine)})
            validator = await friends.start(machine, command)
            await friends.event(validator.name, "matured")

        self.say("starting validators, trainers and the gateway")
        await on_each(VALIDATORS, validate)
        one_of_each_installation = (SPONSOR, VALIDATORS[0], VOLUNTEER, WINDOWS)
        await on_each(one_of_each_installation, lambda machine: self.consult_doctor(machine, CHECKS_OF_THE_CHAIN))
        await friends.start(WINDOWS, printed("hydra-node stake-and-train"))
        await friends.start_module(CHEAT, "cheat", str(CHAIN_ID), "20")
        gateway = await friends.start(GATEWAY, printed("hydra-node gateway"))
        await friends.run(VOLUNTEER, printed("hydra-node volunteer start"))
        await friends.event(gateway.name, "gateway")
        invited = await friends.run(GATEWAY, printed("hydra-node device invite"))
        self.phone = await friends.start_module(PHONE, "phone", self.chromium, invited["invitation"]["link"])
        await friends.event(self.phone.name, "contributing")

    async def boot(self, machine: Machine) -> None:
        if machine is VOLUNTEER:
            await self.friends.run(machine, self.printed("hydra-node volunteer start"))

    async def open_campaign(self) -> Participant:
        requests = (ROOT / "examples" / "demo" / "requests.csv").read_text(encoding="utf-8")
        self.hand_out(requests, dict.fromkeys(CONTRIBUTORS, SUBMITTED_ROWS))
        campaign = await self.friends.start(SPONSOR, self.printed("hydra-node campaign create"))
        await self.on_chain(events.JobOpened, CAMPAIGN)
        return campaign

    async def open_job(self, job: int) -> Participant:
        _, line, _, file = shlex.split(self.printed("echo 'browsers"))
        (self.friends.home(SPONSOR) / file).write_text(line, encoding="utf-8")
        options = (f"--seed={SEED + job}", "--no-early-stopping")
        return await self.friends.start(SPONSOR, self.printed("hydra-node job create"), *options)

    async def disrupt(self, job: int) -> None:
        await self.on_chain(events.Certified, job)
        async with self.mishaps.turn:
            self.say(f"{LEAVING.name} leaves for good")
            self.friends.power_off(LEAVING)
        self.chain.departed = self.friends.address(LEAVING)

    async def after_job(self, job: int) -> None:
        friends, token = self.friends, self.client.token
        await friends.run(SPONSOR, self.printed("hydra-node job export", {"$JOB": str(job)}))
        if job == self.FIRST_JOB:
            await friends.run(LEAVING, self.printed("hydra-node claim"))  # it may have left before it collected a fee
        payout = self.wallet_of_the_phone()
        await friends.until(lambda: token.balance_of(payout) >= self.wages_of_the_phone(), "the phone's pay")

    def wages_of_the_phone(self) -> int:
        reports = (event for command in self.friends.commands[GATEWAY] for event in command.events)
        by_job = {event["job"]: int(event["browsers_wei"]) for event in reports if event["event"] == "gateway_result"}
        return sum(by_job.values())

    def keeper(self) -> tuple[Machine, Path]:
        return STAYING[0], self.friends.session(STAYING[0]).node_folder

    def holders(self) -> tuple[list[str], int]:
        return [self.friends.address(machine) for machine in WITH_WALLETS], SUPPLY

    def check_outcome(self) -> None:
        super().check_outcome()
        endpoint = self.chain.endpoint
        self.say(f"the endpoint had {endpoint.seen.total():,} faults in {endpoint.requests.total():,} requests")
        assert endpoint.seen.keys() == {*HOSTED_FAULTS, "limit", "reorg"}
