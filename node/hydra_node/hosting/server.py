"""The background process of a hosted network. `run` starts its parts in order, and `RunningHost` holds their state."""

import asyncio
import contextlib
import logging
import secrets
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import msgspec
from eth_utils.address import to_canonical_address

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.embedded.api import EthApi
from hydra_node.chain.embedded.evm import EvmChain
from hydra_node.chain.embedded.jsonrpc import RefusalError
from hydra_node.chain.embedded.store import ChainDatabase
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import greeting
from hydra_node.chain.rpc.greeting import Application, Refusal
from hydra_node.chain.wallet.signatures import recover_signer
from hydra_node.errors import HydraError
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.hosting import (
    cancellation,
    forwarding,
    migration,
    reach,
    services,
    sleep,
    treasury,
    upkeep,
)
from hydra_node.hosting.clock import PausingProducer, SavedTime
from hydra_node.hosting.ended_jobs.job_list import JobList
from hydra_node.hosting.ended_jobs.schedule import follow_jobs
from hydra_node.hosting.endpoint import Caller, ChainEndpoint
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.member_api import MAX_GAS, MemberApi, MemberBudget, Methods
from hydra_node.hosting.members import GroupMember, HostService, MemberBook
from hydra_node.hosting.operator_api import ALLOW, CONFIRM, INVITE, REMOVE, REVOKE, STATE, HostState
from hydra_node.hosting.reach import NetworkSurvey
from hydra_node.hosting.recovery import backups, replacement
from hydra_node.hosting.recovery.chain_record import ChainRecord
from hydra_node.hosting.services import NextCampaigns, OrganizerPage, ServiceProcess
from hydra_node.hosting.treasury import OPERATOR, Treasury
from hydra_node.networks.computers import UNCONFIRMED, Computer, ComputerState
from hydra_node.networks.membership import is_valid_name
from hydra_node.p2p.address import ANY_IPV4, default_route_host, is_dualstack, is_loopback, is_public, local_hosts
from hydra_node.p2p.admission import MemberEntry, MemberFilter, Membership
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from hydra_node.p2p.tasks import in_background, race
from hydra_node.system.filesystem import write_private
from hydra_node.system.routes import mdns

log = logging.getLogger(__name__)

RELAY_SPEED = 100e6
"""The limit, in bytes per second, on the traffic that a host relays for members who cannot connect directly.

It is generous, because only members can use the relay, and it may be their only way to the validator.
"""
VALIDATOR_SILENCE_SECONDS = 20.0
"""A validator that runs asks for the chain's news every few seconds. After this long without a request, it is down."""
VALIDATOR_HUNG_SECONDS = 100.0
"""How long a validator may be down without exiting, before the host restarts it."""
MIN_FREE_BYTES = 32 * 2**20
"""With less room on its disk, a host may be unable to score or to vote, so it lets no deadline come closer."""
SURVEY_SECONDS = 120.0
ADDRESS_CHECK_SECONDS = 2.0

EXPIRY_SECONDS = 45.0
"""How long after its latest status report a member's computer is listed as away.

Reports must expire, because a laptop whose lid is shut cannot announce that it has gone.
"""
NEVER_SEEN = "not volunteering, or off since the host started"


@dataclass
class ComputerReports:
    """Tracks which of a hosted network's computers and browser tabs are ready, training, paused or away.

    It keeps the latest report of each, with the Unix time at which that arrived by the host's clock.
    """

    _reports: dict[tuple[str, bool], tuple[Computer, float]] = field(default_factory=dict)

    def note(self, sender: GroupMember, report: Computer, now: float) -> None:
        """Record the state that the member `sender` has reported at the Unix time `now`.

        The report is untrusted. It is filed under the sender's own name, so a member cannot add entries or hide
        another's. Only the host's page may report for others, namely for browser tabs.
        """
        if sender.name != HostService.PAGE:
            report = replace(report, name=sender.name, is_tab=False)
        # A line break or a control character could forge further lines in the organizer's terminal.
        reason = "".join(filter(str.isprintable, report.reason))
        self._reports[report.name, report.is_tab] = (replace(report, reason=reason), now)

    def computers(self, book: MemberBook, now: float) -> list[Computer]:
        """Return the state of each member's computer, followed by those of the browser tabs that are still open.

        A computer that has not reported recently is listed as away. One that has not been confirmed is never ready,
        whatever it reports. The host's own services are left out.
        """
        members = [self._describe(each, now) for each in book.current if not each.is_service]
        recent = [report for report, heard_at in self._reports.values() if now - heard_at < EXPIRY_SECONDS]
        return members + [each for each in recent if each.is_tab]

    def _describe(self, member: GroupMember, now: float) -> Computer:
        latest = self._latest(member.name, now)
        if member.is_confirmed:
            return latest
        state = ComputerState.AWAY if latest.state is ComputerState.AWAY else ComputerState.PAUSED
        return replace(latest, state=state, reason=UNCONFIRMED, card=0, card_speed=0)  # which would enter plans

    def _latest(self, name: str, now: float) -> Computer:
        if (name, False) not in self._reports:
            return Computer(name, is_tab=False, state=ComputerState.AWAY, reason=NEVER_SEEN, cores=0)
        report, heard_at = self._reports[name, False]
        if now - heard_at < EXPIRY_SECONDS:
            return report
        reason = time.strftime("last seen at %H:%M on %d %b", time.localtime(heard_at))
        return replace(report, state=ComputerState.AWAY, reason=reason)


async def run(folder: HostFolder) -> None:
    """Host the network in `folder` until canceled, and create it first if it is new."""
    replacement.refuse_newer(folder)  # before anything is written, so that its own release can still open it
    await asyncio.to_thread(migration.migrate, folder, lambda event: log.info("%s", event))
    record = await asyncio.to_thread(replacement.prepare_chain, folder)
    await asyncio.to_thread(services.discard_damaged_databases, folder)
    await asyncio.to_thread(backups.discard_unfinished, folder)
    options = folder.options()
    identity = folder.identity()
    operator = Identity.from_seed(folder.access(OPERATOR).secret)
    async with contextlib.AsyncExitStack() as stack:
        # 1. Open the chain, or begin one.
        database = stack.enter_context(contextlib.closing(ChainDatabase.open(folder.chain_folder)))
        chain = EvmChain.open(database, HOSTED_CHAIN, int(time.time()), replacement.genesis(folder, record))
        saved_time = SavedTime(folder.chain_folder / "time")
        validator = to_canonical_address(ServiceProcess(folder, HostService.VALIDATOR).account)
        producer = PausingProducer(chain, treasury.account_of(folder), validator, saved_time, saved_time.read())

        # 2. Open the port, at which the host's peer relays for members.
        listen = reach.listen_host(options, "::" if is_dualstack("::") else ANY_IPV4)
        peer_options = PeerOptions(relay_limit=RELAY_SPEED, membership=Membership(identity.peer_id, operator))
        node = await stack.enter_async_context(PeerNode.start(identity, listen, options.port, options=peer_options))

        # 3. Serve the chain at the same port. Serve both also to the members whom the page forwards from a proxy.
        host = RunningHost(folder, producer, node, MemberBook.load(folder.members_file))
        stack.push_async_callback(host.endpoint.close)
        node.transport.share_port(greeting.PROTOCOL, host.endpoint.authenticate)
        forwarding_port = await stack.enter_async_context(forwarding.accept_forwarded(node))
        write_private(folder.forwarding_file, str(forwarding_port).encode())

        # 4. Mine, deploy the contracts, and run the validator and the page. A failure of any part ends all.
        await race(host.run_services(), host.maintain_reachability(), host.run_clock(), _mine(producer))


async def _mine(producer: PausingProducer) -> None:
    mining = asyncio.create_task(asyncio.to_thread(producer.run))
    try:
        await asyncio.shield(mining)
    finally:
        producer.stop()
        await asyncio.wait([mining])  # the database must stay open until the last block is written


class RunningHost:
    """The state and the tasks of a hosted network's process: its members, its services and its chain's clock.

    It is the only writer of the member list. It admits callers, and answers the owner's commands.
    """

    def __init__(self, folder: HostFolder, producer: PausingProducer, node: PeerNode, book: MemberBook) -> None:
        assert node.admission is not None
        self.producer = producer
        self.endpoint = ChainEndpoint(self._admit, self._new_caller)
        self._folder = folder
        self._options = folder.options()
        self._node = node
        self._admission: MemberFilter = node.admission
        self._operator_key = node.admission.membership.member.public_key
        self._book = book
        self._reports = ComputerReports()
        self._services = {service: ServiceProcess(folder, service) for service in HostService}
        self._organizer_page = OrganizerPage(folder)
        self._next_campaigns = NextCampaigns(folder)
        self._trusted_api = EthApi(self.producer)
        self._member_api = EthApi(self.producer, MAX_GAS)
        self._last_survey: NetworkSurvey | None = None
        self._was_reached = False
        self._is_disk_full = False
        self._former_host = ""
        self._contracts: tuple[Treasury, Deployment] | None = None
        self._newcomers: set[GroupMember] = set()
        self._welcomed: set[GroupMember] = set()
        self._welcoming = asyncio.Lock()

    async def run_services(self) -> None:
        """Deploy the contracts if the network is new, and run the validator and both web pages until canceled.

        Meanwhile, the jobs and campaigns of removed members are canceled, and any others keep this computer awake.
        """
        funds = await asyncio.to_thread(Treasury, self._folder, repairs_outbox=True)
        deployment = await asyncio.to_thread(funds.deploy)
        replacement.continue_numbers(self.producer.chain, deployment, ChainRecord.load(self._folder.chains_file))
        await asyncio.to_thread(replacement.note_deployment, self._folder)
        self._contracts = (funds, deployment)
        book = self._book
        for each in self._services.values():
            book = book.add_service(each.service, each.member_key, each.account, services.CREDITS * HYDRA_TOKEN.unit)
        self._save_and_apply(book)
        await asyncio.to_thread(funds.fund_members, deployment, *map(book.named, HostService))
        client = ChainClient(funds.rpc, deployment, state_dir=self._folder.run_folder)
        processes = [self._organizer_page.run(), *(each.run() for each in self._services.values())]
        processes.append(upkeep.keep_in_order(self._folder, client))
        processes.append(self._next_campaigns.run(client))
        validator = self._services[HostService.VALIDATOR]
        jobs = JobList(self._folder, client, lambda: self._book)
        processes.append(follow_jobs(jobs, funds.sender, lambda: validator.drained))
        async with in_background(*processes, sleep.stay_awake_while_needed(self.producer.chain, client)):
            await cancellation.enforce_removals(self.producer.chain, lambda: self._book, client, funds.sender)

    async def maintain_reachability(self) -> None:
        """Announce the host in the local network with mDNS, and keep the router's port open, until canceled.

        Both start over whenever this machine's address changes.
        """
        is_hidden = is_loopback(self._node.host)
        while True:
            own_host = default_route_host()
            announcing = mdns.announce_host(self._node.identity.private_key(), own_host, self._options.port)
            async with contextlib.nullcontext() if is_hidden else announcing, in_background(self._survey()):
                while default_route_host() == own_host:  # noqa: ASYNC110  no portable event tells of a new address
                    await asyncio.sleep(ADDRESS_CHECK_SECONDS)
            log.info("this machine's address has changed from %s to %s", own_host, default_route_host())
            if not (is_hidden or is_loopback(own_host)):
                self._former_host = own_host

    async def _survey(self) -> None:
        while True:
            self._last_survey = await reach.survey(self._options, self._node.peer_id, self._node.reachability.mapping)
            self._was_reached |= self._has_member_from_the_internet()
            await asyncio.sleep(SURVEY_SECONDS)

    async def run_clock(self) -> None:
        """Advance the hosted chain's clock until canceled, while the validator can score and the disk has room.

        Restart a validator that hangs.
        """
        validator = self._services[HostService.VALIDATOR]
        validator_key = validator.member_key
        ticked_at = time.monotonic()
        silence = 0.0  # in planned seconds, so that a night's sleep does not count
        while True:
            pause = self.producer.seconds_until_tick()
            await asyncio.sleep(pause)
            now = time.monotonic()
            caller = self.endpoint.callers.get(validator_key)
            is_down = caller is None or now - caller.heard_at > VALIDATOR_SILENCE_SECONDS
            self._is_disk_full = shutil.disk_usage(self._folder.path).free < MIN_FREE_BYTES
            if (is_down or self._is_disk_full or validator.needs_time) != self.producer.is_paused:
                self.producer.is_paused = not self.producer.is_paused
                log.info("the clock %s", "stands still" if self.producer.is_paused else "runs")
            self.producer.tick(now - ticked_at)
            ticked_at = now
            silence = silence + pause if is_down and validator.is_ready else 0.0
            validator.is_hung = silence > VALIDATOR_HUNG_SECONDS

    def _has_member_from_the_internet(self) -> bool:
        connections = filter(None, map(self._node.transport.connection, self._node.peers))
        callers = {each.host for each in connections if each.host and not each.dialed}
        return any(map(is_public, callers - set(local_hosts(ANY_IPV4))))

    # Callers

    def _admit(self, key: bytes, application: Application | None) -> Refusal | None:
        if key == self._operator_key:
            return None
        if self._contracts is None:  # members try again, as they do while the port is closed
            raise ConnectionRefusedError("the host is still starting")
        if application is not None:
            account = recover_signer(greeting.statement(key), application.signature)
            if account is None or not is_valid_name(application.name):
                return Refusal.INVALID_INVITATION
            outcome = self._book.admit(application.invitation, application.name, key, account)
            if isinstance(outcome, Refusal):
                return outcome
            self._save_and_apply(outcome)
        member = self._book.with_key(key)
        if member is None:
            return Refusal.NOT_A_MEMBER
        return Refusal.REMOVED if member.is_removed else None

    def _save_and_apply(self, book: MemberBook) -> None:
        """Save a book, and then apply it to all connections."""
        # The file comes first, so that a removal that has taken effect cannot be undone by a crash.
        if book != self._book:
            book.save(self._folder.members_file)
        self._book = book
        owner = book.owner
        entries = {
            each.key: MemberEntry(each.account, each.is_service or each is owner, is_waiting=not each.is_confirmed)
            for each in book.current
        }
        entries[self._operator_key] = MemberEntry(is_host=True)
        if entries != self._admission.members:
            self._admission.update(entries)
            self.endpoint.disconnect_all_but(entries)

    def _new_caller(self, key: bytes) -> Caller:
        if key == self._operator_key:
            return Caller(self._trusted_api.methods() | self._operator_methods())
        member = self._book.with_key(key)
        assert member is not None and self._contracts is not None
        if member.is_service and member.name == HostService.VALIDATOR:
            return Caller(self._trusted_api.methods())
        budget = None if member.is_service else MemberBudget()
        _, deployment = self._contracts
        api = MemberApi(self._member_api, deployment, lambda: self._book, budget)
        own: Methods = {
            greeting.WELCOME: partial(self._welcome, member),
            greeting.CANCEL: partial(self._cancel, member),
            greeting.NAMES: partial(self._names, key),
            greeting.RESOURCES: partial(self._resources, key),
            greeting.REPORT: partial(self._report, member),
            greeting.PROBE: self._probe,
            greeting.COMPUTERS: partial(self._computers, key),
        }
        return Caller(api.methods() | own, budget)

    def _cancel(self, caller: GroupMember, number: int) -> None:
        """Cancel anybody's job or campaign, if the caller is the host's owner. Blocking."""
        assert self._contracts is not None
        funds, deployment = self._contracts
        owner = self._book.owner
        if owner is None or owner.key != caller.key:
            raise RefusalError("only the host can cancel another member's job or campaign")
        cancellation.cancel_jobs(ChainClient(funds.rpc, deployment), funds.sender, [number])

    def _names(self, key: bytes) -> dict[str, str]:
        """Tell the owner who is behind each account. People have given their names to the host alone. Blocking."""
        owner = self._book.owner
        if owner is None or owner.key != key:
            return {}
        with PeopleStore.opened(self._folder.people_file) as people:
            names = {each.account: each.name for each in people.everybody()}
        return names | {each.account: f"{each.name} (computer)" for each in self._book.members}

    def _resources(self, key: bytes) -> Any:
        """Tell a sponsor what the validator can spare. No budget pays for that, so nobody else may ask. Blocking."""
        assert self._contracts is not None
        funds, deployment = self._contracts
        caller = self._book.with_key(key)
        if caller is None or not caller.may_sponsor:
            raise RefusalError("the host tells only its sponsors how much room it has")
        return msgspec.to_builtins(services.spare_resources(self._folder, ChainClient(funds.rpc, deployment)))

    async def _report(self, sender: GroupMember, report: Computer) -> None:
        """Take a member's report. Like `_computers`, it is a coroutine so that only the event loop uses the reports."""
        self._reports.note(sender, report, time.time())

    async def _probe(self, _padding: str) -> None:
        """Answer at once, so that a member can time its link."""

    async def _computers(self, key: bytes) -> list[Computer]:
        """Tell a sponsor which computers could train. People have given their names to the host's owner alone."""
        caller = self._book.with_key(key)
        if caller is None or not caller.may_sponsor:
            return []
        found = self._reports.computers(self._book, time.time())
        if caller is self._book.owner:
            return found
        return [replace(each, name="somebody") if each.is_tab else each for each in found]

    async def _welcome(self, member: GroupMember) -> Any:
        """Fund a newcomer, and return the deployment. Those who arrive together are funded in one block."""
        assert self._contracts is not None
        funds, deployment = self._contracts
        if member not in self._welcomed:
            self._newcomers.add(member)
            async with self._welcoming:
                if member not in self._welcomed:
                    arrived, self._newcomers = self._newcomers | {member}, set()
                    await asyncio.to_thread(funds.fund_members, deployment, *(arrived - self._welcomed))
                    self._welcomed |= arrived
        return msgspec.json.decode(deployment.to_json())

    # The operator's requests. They are coroutines, so that they run on the event loop like all changes of the book.

    def _operator_methods(self) -> Methods:
        async def state() -> Any:
            return msgspec.to_builtins(self._state())

        async def invite(uses: int, places: int, is_for_owner: bool, name: str) -> int:
            secret = secrets.token_bytes(greeting.INVITATION_SIZE)
            self._change(partial(self._book.invite, secret, uses, places, is_for_owner=is_for_owner, name=name))
            return self._book.invitations[-1].number

        async def allow(name: str, may_sponsor: bool) -> None:
            self._change(partial(self._book.allow, name, may_sponsor=may_sponsor))

        async def confirm(name: str) -> None:
            self._change(partial(self._book.confirm, name))

        async def remove(name: str) -> None:
            self._change(partial(self._book.remove, name))

        async def revoke(number: int) -> None:
            self._change(partial(self._book.revoke, number))

        return {STATE: state, INVITE: invite, ALLOW: allow, CONFIRM: confirm, REMOVE: remove, REVOKE: revoke}

    def _change(self, changed: Callable[[], MemberBook]) -> None:
        try:
            self._save_and_apply(changed())
        except (HydraError, OSError) as error:
            raise RefusalError(str(error)) from error

    def _state(self) -> HostState:
        now = time.monotonic()
        callers = self.endpoint.callers
        slowed = {key for key, caller in callers.items() if caller.budget and caller.budget.is_used_up(now)}
        self._was_reached |= self._has_member_from_the_internet()
        found = self._last_survey
        return HostState(
            reach=reach.assess(self._options, found, was_reached=self._was_reached) if found else None,
            former_host=self._former_host if self._former_host != default_route_host() else "",
            is_paused=self.producer.is_paused,
            is_disk_full=self._is_disk_full,
            damage=self._services[HostService.VALIDATOR].damage,
            waiting_for=tuple(service for service, each in self._services.items() if not each.is_ready),
            failures=tuple(each.failure for each in self._services.values() if each.failure),
            organizer_failure=self._organizer_page.failure,
            campaign_failure=self._next_campaigns.failure,
            computers=self._reports.computers(self._book, time.time()),
            slowed=tuple(member.name for member in self._book.current if member.key in slowed),
        )
