"""The rehearsal of docs/how-to/host.md, with every computer behind its own router, and the host behind a proxy.

A phone gives rows to one campaign. In a second one, three people record sentences and check one another's. One trainer
is on a campus that lets only HTTPS out, so all of its traffic crosses the proxy in WebSockets.

In the first job, the host loses its power and then its connection. It removes the cheat once that has been convicted.
At the end it loses its disk, and returns from a backup with only the base installation. The members then train one more
job on its new chain, without having done anything.
"""

import asyncio
import contextlib
import itertools
import re
import shlex
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet
from eth_utils.address import to_checksum_address
from sklearn.datasets import load_breast_cancer

from examples.demo.cluster import with_keys
from examples.demo.supervision import Participant
from harness.homes import Guest, Home
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.hosting import treasury
from hydra_node.hosting.folder import HostFolder, HostOptions
from hydra_node.hosting.members import MemberBook
from hydra_node.models.huggingface import base_model
from hydra_node.models.recipe import SMALL_SPEECH_MODEL
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.system import filesystem
from tests.rehearsal import books, speakers
from tests.rehearsal.machines import (
    CHEAT,
    CONTRIBUTORS,
    SPONSOR,
    VOLUNTEER,
    WINDOWS,
    Friends,
    Installation,
    Machine,
    connected,
)
from tests.rehearsal.story import CAMPAIGN, STAGE_SECONDS, SUBMITTED_ROWS, Rehearsal, on_each
from tests.support.hosting import proxy_command
from tests.support.seeds import SEED

HOST = Machine("host", Home(upnp=True), Installation.VALIDATOR, keeps_address=True)
CAMPUS = Machine("campus", Home(only_https=True), Installation.BASE)
OUTSIDER = Machine("outsider", Home(), Installation.BASE)
COMPUTERS = (HOST, SPONSOR, VOLUNTEER, WINDOWS, CAMPUS, CHEAT, OUTSIDER)
PHONE = Machine("phone", Guest(COMPUTERS.index(HOST)))
SPEAKERS = Machine("speakers", Home())
NAMES_IN_THE_GUIDE = {SPONSOR: "ann", CHEAT: "eve"}
LINK = "GROUP_LINK"

ROUND_TRIP_SECONDS = 0.05
TYPED_ROWS = 5
SPEECH_CAMPAIGN = CAMPAIGN + 1
SUBJECTS = ("Mama", "Baba", "Mtoto", "Mwalimu", "Rafiki", "Dada")
ACTIONS = ("anapika", "anasoma", "anaimba", "analala", "anacheza", "anaandika")
FIRST_JOB_OF_THE_NEW_CHAIN = 101
LONG_JOB_STEPS = 200
WINDOW_SECONDS = 120
POWER_CUT_SECONDS = 150  # longer than the job's window, and than any command waits for a chain
CUT_OFF_SECONDS = 50


@contextlib.contextmanager
def rehearsal(folder: Path, chromium: str) -> Iterator[Rehearsal]:
    # The speech campaign needs this model, and the emulated machines cannot reach the hub.
    base_model.locate(SMALL_SPEECH_MODEL, print)
    with connected(folder, (*COMPUTERS, PHONE, SPEAKERS), ROUND_TRIP_SECONDS) as friends:
        yield HostedRehearsal(friends, chromium)


class HostedRehearsal(Rehearsal):
    GUIDE = "host.md"
    FIRST_JOB = SPEECH_CAMPAIGN + 1
    TRAINERS = (VOLUNTEER, WINDOWS, CAMPUS)
    DAEMONS = (HOST, *TRAINERS)
    VICTIMS = (*DAEMONS, SPONSOR)
    FRAGILE = (SPONSOR, TRAINERS[SEED % len(TRAINERS)])

    def __init__(self, friends: Friends, chromium: str) -> None:
        super().__init__(friends, chromium)
        self.is_founded = asyncio.Event()
        self.has_removed_the_cheat = False
        self.speakers_accounts: list[str] = []
        self.correct_sentences: list[str] = []
        self.earned_on_former_chain = Counter[Machine]()

    @property
    def host_folder(self) -> HostFolder:
        return HostFolder(self.friends.home(HOST) / "hydra" / "host")

    @property
    def host_address(self) -> str:
        return f"{self.friends.public_ip(HOST)}:{HostOptions().port}"

    def connect_to_chain(self) -> None:
        access = replace(self.host_folder.access(treasury.OPERATOR), addresses=(self.host_address,))
        deployment = Deployment.load(self.host_folder.deployment_file)
        self.client = ChainClient(Rpc(access.url, chain_id=HOSTED_CHAIN), deployment)
        self.is_founded.set()

    async def follow_chain(self) -> None:
        while await self.is_founded.wait():
            with contextlib.suppress(RpcUnavailableError):  # the host has a mishap
                await asyncio.to_thread(self.client.history.refresh)
            await asyncio.sleep(1)

    async def found_network(self) -> None:
        friends = self.friends
        self.say("the host starts")
        friends.network.forward_port(friends.machines.index(HOST), 443)
        await self.start_proxy()
        proxy = {"laptop.example.ts.net": friends.public_ip(HOST)}
        started = await friends.run(HOST, self.printed("hydra-node host start --public-url", proxy))
        invitation = started["invitation"]
        assert self.host_address in invitation["link"], "the router has not opened the port"
        self.placeholders |= {"PAGE_LINK": invitation["page_link"], LINK: invitation["link"]}
        self.connect_to_chain()

        async def join(machine: Machine) -> None:
            await friends.run(machine, "hydra-node join", invitation["link"], f"--name={NAMES_IN_THE_GUIDE[machine]}")

        self.say("members join")
        await asyncio.gather(on_each(self.TRAINERS, self.volunteer), on_each(NAMES_IN_THE_GUIDE, join))
        await friends.run(HOST, self.printed("hydra-node host confirm"))
        await friends.run(HOST, self.printed("hydra-node host allow"))
        await friends.start_module(CHEAT, "cheat", str(HOSTED_CHAIN), "10000")
        await on_each((HOST, SPONSOR, VOLUNTEER, WINDOWS), self.consult_doctor)

    async def start_proxy(self) -> None:
        """Run Caddy on the host, as its system would, and have all machines trust Caddy's own authority."""
        friends, home = self.friends, self.friends.home(HOST)
        command = proxy_command(home, friends.public_ip(HOST), HostOptions().page_port)
        await friends.start_program(HOST, "proxy", ["setsid", "--fork", *command])
        authority = await friends.until(lambda: next(home.glob(".local/**/root.crt"), None), "the proxy's authority")
        friends.settings["SSL_CERT_FILE"] = str(authority)

    async def volunteer(self, machine: Machine) -> None:
        await self.friends.run(machine, self.printed("hydra-node volunteer start"), f"--name={machine.name}")

    async def boot(self, machine: Machine) -> None:
        if machine is HOST:
            await self.boot_host()
        elif machine is SPONSOR:
            filesystem.remove(self.friends.home(SPONSOR) / "my-model")  # the repeated command would not replace it
        else:
            await self.volunteer(machine)

    async def boot_host(self) -> None:
        """Run what `host start` has asked the system to run, and wait until the chain's clock runs again."""
        friends, history = self.friends, self.client.history
        (entry,) = (path for path in friends.home(HOST).glob(".config/**/hydra-host-*") if not path.is_symlink())
        (line,) = re.findall(r"^Exec(?:Start)?=(.*)", entry.read_text(encoding="utf-8"), re.MULTILINE)
        stopped_at = history.now
        await self.start_proxy()
        await friends.start_program(HOST, "boot", ["setsid", "--fork", *shlex.split(line)])
        await friends.until(lambda: history.now > stopped_at + 5, "the return of the host")

    async def open_campaign(self) -> Participant:
        friends = self.friends
        tumors = load_breast_cancer(as_frame=True)
        table = tumors.data.iloc[:, :6].assign(label=tumors.target_names[tumors.target])
        self.hand_out(table.to_csv(index=False), dict.fromkeys(CONTRIBUTORS, SUBMITTED_ROWS) | {PHONE: TYPED_ROWS})
        async with self.mishaps.turn:  # a visitor whose page does not load would simply come back later
            campaign = await friends.start(SPONSOR, self.printed("hydra-node campaign create"))
            await self.on_chain(events.JobOpened, CAMPAIGN)
            link = self.placeholders["PAGE_LINK"]
            self.phone = await friends.start_module(PHONE, "phone", self.chromium, link, "mine.csv")
            await friends.event(self.phone.name, "contributing")
        await self.on_chain(events.Committed, CAMPAIGN)
        self.say("the phone has given its rows")
        return campaign

    async def collect_data(self) -> None:
        await super().collect_data()
        await self.friends.succeeds(self.phone)
        async with self.mishaps.turn:
            await self.friends.run(SPONSOR, f"hydra-node dataset pull campaign:{CAMPAIGN} --out bought.parquet")
        await self.collect_speech()

    async def collect_speech(self) -> None:
        friends, home = self.friends, self.friends.home(SPONSOR)
        self.say("the speech campaign begins")
        sentences = [f"{subject} {action} leo." for subject, action in itertools.product(SUBJECTS, ACTIONS)]
        (home / "sentences.txt").write_text("\n".join(sentences), encoding="utf-8")
        async with self.mishaps.turn:
            campaign = await friends.start(SPONSOR, self.printed("hydra-node campaign create --prompts"))
            await self.on_chain(events.JobOpened, SPEECH_CAMPAIGN)
            link = self.placeholders["PAGE_LINK"]
            phones = await friends.start_module(SPEAKERS, "speakers", self.chromium, "record", link)
            await friends.event(phones.name, "joined")
        recorded = await friends.event(phones.name, "recorded")
        self.speakers_accounts, self.correct_sentences = recorded["accounts"], recorded["correct"]
        self.say("the speakers have recorded")

        async with self.mishaps.turn:
            await self.let_speakers_listen(recorded["misread"])
            await friends.run(SPONSOR, f"hydra-node job cancel {SPEECH_CAMPAIGN}")
        await friends.succeeds(campaign)
        for account in self.speakers_accounts:
            await self.on_chain(events.Claimed, SPEECH_CAMPAIGN, account=account)
        async with self.mishaps.turn:
            await self.check_recordings(SPONSOR)
        self.say("the speakers are paid, and the dataset lacks only the recording that the listeners have dropped")

    async def check_recordings(self, machine: Machine) -> None:
        """The dataset must hold every recording but the one that the listeners have dropped."""
        await self.friends.run(machine, f"hydra-node dataset pull campaign:{SPEECH_CAMPAIGN} --out speech.parquet")
        kept = pyarrow.parquet.read_table(self.friends.home(machine) / "speech.parquet")["text"].to_pylist()
        assert sorted(kept) == sorted(self.correct_sentences)

    async def let_speakers_listen(self, misread: str) -> None:
        friends = self.friends
        await friends.run(HOST, self.printed("hydra-node people confirm"))
        shown = [await friends.run(HOST, "hydra-node people link", name) for name in speakers.VOICES]
        links = [each["person_link"]["link"] for each in shown]
        phones = await friends.start_module(SPEAKERS, "speakers", self.chromium, "listen", misread, *links)
        await friends.succeeds(phones)

    async def open_job(self, job: int) -> Participant:
        command = self.printed("hydra-node job create", {"TABLE.csv": "bought.parquet", "COLUMN": "label"})
        options = [f"--seed={SEED + job}", "--no-early-stopping"]
        if (job - self.FIRST_JOB) % 2 == 0:  # the guide's own job is so short that most mishaps miss its steps
            options.append(f"--steps={LONG_JOB_STEPS}")
            options = with_keys(self.friends.home(SPONSOR), options, window=WINDOW_SECONDS)
        return await self.friends.start(SPONSOR, command, *options)

    async def disrupt(self, job: int) -> None:
        friends, history = self.friends, self.client.history
        async with self.mishaps.turn:
            step = await friends.until(lambda: certified_head_of(history, job).step, "a certified step")
            assert step < LONG_JOB_STEPS, "the job was over before the power cut"
            self.say(f"the host loses its power for {POWER_CUT_SECONDS} s, after step {step}")
            lag = await self.lag_of_the_chain()
            with friends.unplugged(HOST):
                friends.power_off(HOST)
                asking = friends.run(VOLUNTEER, "hydra-node volunteer status")
                status, _ = await asyncio.gather(asking, asyncio.sleep(POWER_CUT_SECONDS))
            assert "the host" in status["volunteer"]["outage"]
            await self.boot_host()
            await friends.until(
                lambda: certified_head_of(history, job).step > step, "a certified step after the power cut"
            )
            assert await self.lag_of_the_chain() - lag > POWER_CUT_SECONDS, "the clock ran during the power cut"

            self.say(f"the job goes on, and the host loses its connection for {CUT_OFF_SECONDS} s")
            lag = await self.lag_of_the_chain()
            with friends.unplugged(HOST):
                await asyncio.sleep(CUT_OFF_SECONDS)
            stood_still = await self.lag_of_the_chain() - lag
            assert stood_still < CUT_OFF_SECONDS / 2, f"the clock stood for {stood_still:.0f} s"

    async def lag_of_the_chain(self) -> float:
        """Return the seconds by which the host's chain is behind the wall clock."""
        now = await asyncio.to_thread(chain_time, self.client.rpc)
        return time.time() - now

    async def after_job(self, job: int) -> None:
        model = self.friends.home(SPONSOR) / "my-model"
        assert (model / "small_model.json").exists()
        assert "A host admitted the trainers" in (model / "README.md").read_text(encoding="utf-8")
        model.rename(model.with_name(f"model-{job}"))

        if self.client.history.find(events.Slashed) and not self.has_removed_the_cheat:
            await self.remove_the_cheat(job)
        await self.check_status(job)

    async def play(self, minutes: float) -> None:
        """The restore comes last, since a new chain has other books, and a new process would hide a leak."""
        await super().play(minutes)
        async with asyncio.timeout(STAGE_SECONDS):
            await self.train_after_restore(self.FIRST_JOB + len(self.earnings) - 1)
        self.friends.check_logs()

    async def train_after_restore(self, job: int) -> None:
        self.earned_on_former_chain = Counter({machine: self.earned(machine, job) for machine in self.TRAINERS})
        await self.restore_backup()
        await self.train(FIRST_JOB_OF_THE_NEW_CHAIN)
        await self.check_pay(FIRST_JOB_OF_THE_NEW_CHAIN)
        await self.verify(FIRST_JOB_OF_THE_NEW_CHAIN)
        await self.check_status(FIRST_JOB_OF_THE_NEW_CHAIN)
        self.friends.installations[HOST] = Installation.VALIDATOR  # reading recordings needs an extra
        await self.check_recordings(HOST)
        self.say("the new chain has paid a job, and the recordings and the credits are kept")

    async def restore_backup(self) -> None:
        friends = self.friends
        self.say("the host loses its disk, and returns from a backup")
        self.is_founded.clear()
        started = await friends.run(HOST, self.printed("hydra-node host start"))
        await friends.run(HOST, self.printed("hydra-node host backup"))
        await friends.run(HOST, self.printed("hydra-node host stop"))
        shutil.rmtree(friends.home(HOST) / "hydra")
        friends.installations[HOST] = Installation.BASE
        restored = await friends.run(HOST, self.printed("hydra-node host start --restore"))
        assert restored["invitation"]["link"] == started["invitation"]["link"]
        self.connect_to_chain()

    async def remove_the_cheat(self, job: int) -> None:
        """Both the cheat and an outsider know the host's address and key, and the CID of the job's model."""
        friends, link = self.friends, self.placeholders[LINK]
        friends.power_off(CHEAT)
        await friends.run(HOST, self.printed("hydra-node host remove"))
        self.has_removed_the_cheat = True
        guess = link[:-8] + "A" * 8
        *_, model = (pinned["cid"] for each in friends.commands[SPONSOR] if (pinned := each.last("model_pinned")))

        async def fetch(machine: Machine) -> None:
            attempt = await friends.start_module(machine, "fetch", link, model)
            outcome = await friends.event(attempt.name, "fetched")
            assert outcome["succeeded"] is (machine is VOLUNTEER), f"{machine.name}: {outcome}"

        await on_each((VOLUNTEER, CHEAT, OUTSIDER), fetch)
        await friends.is_refused(OUTSIDER, f"hydra-node join {guess}", "never made it")
        await friends.is_refused(OUTSIDER, f"hydra-node join {link}", "revoked")
        await friends.is_refused(CHEAT, "hydra-node job list", "removed you")
        await friends.is_refused(CHEAT, f"hydra-node job export {job} --out stolen", "removed you")
        await friends.is_refused(CHEAT, f"hydra-node join {link} --wallet new", "revoked")
        self.say("the cheat is removed, and gets no more than an outsider")

        invited = await friends.run(HOST, self.printed("hydra-node host invite"))
        await friends.run(OUTSIDER, "hydra-node join", invited["invitation"]["link"])

    async def check_status(self, last_job: int) -> None:
        status = await self.friends.run(HOST, self.printed("hydra-node host status"))
        assert f"https://{self.friends.public_ip(HOST)}" in status["hosting"]["reachable_from"]
        assert not any("proxy" in problem for problem in status["hosting"]["problems"])
        members = {each["name"]: each for each in status["members"]["items"]}
        for machine in self.TRAINERS:
            member, earned = members[machine.name], self.earned(machine, last_job)
            assert (member["state"], int(member["earned_wei"])) == ("ready", earned), member
        people = await self.friends.run(HOST, self.printed("hydra-node people list"))
        given = {each["name"]: each["items"] for each in people["people"]["items"]}
        assert given == {"Phone": TYPED_ROWS} | dict.fromkeys(speakers.VOICES, speakers.CLIPS_EACH)

    def earned(self, machine: Machine, last_job: int) -> int:
        wallet = self.friends.address(machine)
        claims = (books.paid(self.client, job, wallet) for job in range(CAMPAIGN, last_job + 1))
        return self.earned_on_former_chain[machine] + sum(claims)

    def keeper(self) -> tuple[Machine, Path]:
        (node,) = self.host_folder.path.glob("validator/nodes/validator/host-*")
        return HOST, node

    def holders(self) -> tuple[list[str], int]:
        folder = self.host_folder
        members = [each.account for each in MemberBook.load(folder.members_file).members]
        wallets = [to_checksum_address(treasury.account_of(folder)), *members, *self.speakers_accounts]
        return wallets, self.client.token.total_supply()
