"""The processes that a host starts and restarts: its validator, its page for phones, and the organizer's dashboard.

The validator and the page for phones are ordinary members of the network, with keys of their own. The dashboard acts as
the host's owner.
"""

import asyncio
import contextlib
import shutil
import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import psutil

from hydra_node.campaigns.rounds import needs_next_campaign
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.greeting import HostResources
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.chain.wallet.member_keys import MemberKeys
from hydra_node.devnet.services import environment_for
from hydra_node.errors import HydraError
from hydra_node.hosting import reach
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import HostService, MemberBook
from hydra_node.hosting.treasury import OPERATOR
from hydra_node.p2p.identity import Identity
from hydra_node.session import config as settings
from hydra_node.system import database, filesystem, supervisor
from hydra_node.system.memory import MEMORY_SHARE
from hydra_node.tasks.processes import CHECK_SECONDS, SupervisedProcess, start_module, wait_for_exit
from hydra_node.tasks.retries import RetryRule
from hydra_node.tasks.runner import Runner

CREDITS = 50_000_000
"""The tokens with which a host's validator and its page for phones each start.

The validator stakes half, which is enough for any job, and keeps the rest for the bonds that it may have to post.
"""
NEXT_CAMPAIGN_SECONDS = 10.0
NEXT_CAMPAIGN_RETRIES = RetryRule(first_seconds=60, max_seconds=60)
MAX_REPAIR_SECONDS = 86_400.0
"""How long the clock waits for the validator to repair a campaign's files, which may be lost for good."""
_READY_EVENT = {HostService.VALIDATOR: "staked", HostService.PAGE: "gateway"}


def spare_resources(folder: HostFolder, client: ChainClient) -> HostResources:
    """Return the memory and the disk space that a host's validator could use for another campaign. Blocking.

    The disk space excludes what it has reserved for running jobs.
    """
    free = shutil.disk_usage(folder.path).free
    for file in (folder.path / HostService.VALIDATOR).glob("nodes/*/*/reserved/*/[0-9]*"):
        # The validator skips a damaged file too, and one for a job on a former chain.
        with contextlib.suppress(FileNotFoundError, ValueError, RevertedError):
            if not client.escrow.job(int(file.name)).ended_at:
                free -= int(file.read_bytes())
    return HostResources(memory=int(MEMORY_SHARE * psutil.virtual_memory().total), disk=max(0, free))


def discard_damaged_databases(folder: HostFolder) -> None:
    """Delete the damaged databases of a host's stopped services. Blocking.

    None of them has anything that the chain and the collections lack, apart from what is under way.
    """
    for home in (*HostService, "treasury", "run"):
        for file in (folder.path / home).rglob("*.sqlite"):
            database.discard_if_damaged(file)


async def _until_owner_has_joined(folder: HostFolder) -> None:
    """Return once the owner's settings name this host, at the port that it has now."""
    host = folder.access(OPERATOR)
    while True:
        access = hosted_url.access_in(settings.saved(folder.path.parent).get("rpc", ""))
        if access is not None and access.host_key == host.host_key and host.addresses[0] in access.addresses:
            member = MemberBook.load(folder.members_file).with_key(Identity.from_seed(access.secret).public_key)
            if not (member and member.is_removed):  # as the owner of a host of 0.5 is, until it has joined anew
                return
        await asyncio.sleep(CHECK_SECONDS)  # another process writes those settings


@dataclass
class OrganizerPage(SupervisedProcess):
    """The child process that serves the dashboard from which the owner runs the hosted network in `folder`."""

    folder: HostFolder

    async def run(self) -> None:
        """Keep the organizer's dashboard running until canceled, once the host's owner has joined the network."""
        await _until_owner_has_joined(self.folder)
        await super().run()

    def _start(self) -> supervisor.Child:
        arguments, log_file = ["hydra_node.dashboard", str(self.folder.path)], self.folder.run_folder / "organizer.log"
        return start_module("the organizer's page", arguments, log_file, environment_for(self.folder.path.parent))

    def _has_said_ready(self, _child: supervisor.Child) -> bool:
        return self.is_ready or supervisor.find(self.folder.organizer_file, str) is not None


@dataclass
class NextCampaigns:
    """Runs `hydra_node.hosting.recovery.next_campaigns` whenever a collection of the host in `folder` needs a campaign.

    Attributes:
        failure: Why that has last failed, until no collection needs one.
    """

    folder: HostFolder
    failure: str = ""

    async def run(self, client: ChainClient) -> None:
        """Watch the collections and the chain of `client` until canceled."""
        await _until_owner_has_joined(self.folder)
        await asyncio.sleep(NEXT_CAMPAIGN_SECONDS)  # in which the validator starts
        steps = {"opening a collection's next campaign": partial(self._open_if_due, client)}
        await Runner[str](NEXT_CAMPAIGN_RETRIES).repeat(steps, NEXT_CAMPAIGN_SECONDS)

    def _is_due(self, client: ChainClient) -> bool:
        unclosed = [each for each in self.folder.collections.all() if not each.state.is_closed]
        if unclosed:
            client.history.refresh()
        owner = self.folder.owner_account()
        return any(needs_next_campaign(client.history, each, owner) for each in unclosed)

    async def _open_if_due(self, client: ChainClient) -> None:
        log_file, environment = self.folder.run_folder / "campaigns.log", environment_for(self.folder.path.parent)
        try:
            if await asyncio.to_thread(self._is_due, client):
                arguments = ["hydra_node.hosting.recovery.next_campaigns"]
                child = start_module("opening a campaign", arguments, log_file, environment)
                await wait_for_exit(child)
                if child.process.returncode:
                    raise child.failure("it had finished")
        except (HydraError, OSError) as error:
            self.failure = f"a collection cannot get its next campaign: {error}"
            raise
        self.failure = ""


@dataclass
class ServiceProcess(SupervisedProcess):
    """The child process that runs the validator, or the web page for phones, of the hosted network in `folder`.

    Attributes:
        drained: The training jobs whose trainers have stopped, and of which the validator has certified every step.
    """

    folder: HostFolder
    service: HostService
    drained: frozenset[int] = field(default=frozenset(), init=False)
    _has_started: bool = field(default=False, init=False)
    _unscorable: dict[int, tuple[str, float]] = field(default_factory=dict, init=False)  # why and since when

    @property
    def damage(self) -> tuple[str, ...]:
        """Why the validator cannot score running campaigns. It reports only damage that no member can cause."""
        return tuple(cause for cause, _ in self._unscorable.values())

    @property
    def needs_time(self) -> bool:
        """Whether the chain's clock should stand still, so that the validator misses no vote while it repairs."""
        return any(time.monotonic() - since < MAX_REPAIR_SECONDS for _, since in self._unscorable.values())

    @property
    def home(self) -> Path:
        """The service's own Hydra home directory, inside the host's folder."""
        return self.folder.path / self.service

    @property
    def member_key(self) -> bytes:
        """The public key with which the service connects to the hosted network as a member."""
        return Identity.from_seed(self.folder.access(self.service).secret).public_key

    @property
    def account(self) -> str:
        """The address of the service's wallet on the hosted chain."""
        return Wallet.from_key(self._private_key).for_host(self.folder.identity().public_key).address

    @property
    def _private_key(self) -> bytes:
        return self.folder.secret(f"wallet/{self.service}")

    def _has_said_ready(self, child: supervisor.Child) -> bool:
        for event in child.new_events():
            self._has_started |= event.get("event") == _READY_EVENT[self.service]
            match event:
                case {"event": "cannot_score", "job": int(campaign), "cause": str(cause)}:
                    self._unscorable.setdefault(campaign, (cause, time.monotonic()))
                case {"event": "can_score", "job": int(campaign)}:
                    self._unscorable.pop(campaign, None)
                case {"event": "drained", "job": int(job)}:
                    self.drained |= {job}
        return self._has_started

    def _start(self) -> supervisor.Child:
        self._has_started = False
        self._unscorable.clear()
        # The key follows from the host's, so it is written anew, and no damage to it can last.
        keystore = filesystem.private_directory(self.home) / "keystore"
        filesystem.remove(keystore)
        keys = MemberKeys(keystore / hosted_url.label_of(self.folder.identity().public_key))
        keys.create(self.service, self._private_key)
        environment = environment_for(self.home) | {
            "HYDRA_RPC": self.folder.access(self.service).url,
            "HYDRA_DEPLOYMENT": str(self.folder.deployment_file),
            "HYDRA_DEVICE": settings.read_setting(self.folder.path.parent, "device"),  # the owner's, from another home
            "HYDRA_ON_BATTERY": "yes",  # other people's tabs depend on the page's trainer, and nobody sees it pause
            "HYDRA_WALLET": self.service.value,
            "HYDRA_LISTEN": f"{reach.listen_host(self.folder.options())}:0",
        }
        log_file = self.folder.run_folder / f"{self.service}.log"
        # The log may quote a member's text, which must not pass for an event that stops the clock.
        events = log_file.with_suffix(".events.log") if self.service is HostService.VALIDATOR else None
        return start_module(f"the {self.service}", self._arguments(), log_file, environment, events)

    def _arguments(self) -> list[str]:
        if self.service is HostService.PAGE:
            return ["hydra_node.hosting.page", str(self.folder.path)]
        stake = HYDRA_TOKEN.format(CREDITS // 2 * HYDRA_TOKEN.unit, "exact")
        # Credits are worth nothing to the host, so its validator takes a job at any fee.
        free = ("--hourly-fee", "0", "--storage-fee", "0", "--annual-return", "0")
        return ["hydra_validator", "run", "--stake", stake, *free, "--yes", "--json"]
