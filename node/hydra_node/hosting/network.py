"""`HostedNetwork`, with which a hosted network's owner starts, stops and inspects it, and manages who takes part."""

import contextlib
import hashlib
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
from filelock import FileLock, Timeout

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import display_name
from hydra_node.chain.deployment import Deployment
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.wallet.keystore import check_name
from hydra_node.client.client import Client
from hydra_node.daemon import background, volunteer_folder
from hydra_node.devnet.services import environment_for
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.events import Busy
from hydra_node.gateway.pay.ledger import BrowserLedger
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.gateway.translation import Translation
from hydra_node.hosting import cancellation, operator_api, reach
from hydra_node.hosting.folder import LOOPBACK, TAB_LEDGERS, HostFolder, HostOptions
from hydra_node.hosting.members import HostInvitation, HostService, MemberBook
from hydra_node.hosting.operator_api import HostState
from hydra_node.hosting.recovery.chain_record import ChainRecord, Credits
from hydra_node.hosting.treasury import OPERATOR
from hydra_node.jobs.stopped import list_stopped_jobs
from hydra_node.networks.computers import ComputerState, describe_computers
from hydra_node.networks.join_link import InvitationLink
from hydra_node.p2p.admission import MAX_MEMBERS
from hydra_node.p2p.identity import Identity
from hydra_node.session import config as settings
from hydra_node.session.own_host import HOST_FOLDER
from hydra_node.session.registry import Rank
from hydra_node.system import autostart, database, extras, supervisor
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.processes import python_command
from hydra_node.system.terminal import shell_command

DEFAULT_USES = 50
DEFAULT_PLACES = 50
MAX_PLACES = 10_000
MAX_INVITATION_NAME = 60
STOPPED_JOB_SECONDS = 2 * 86_400
"""How long a host's status mentions a job that it has stopped for a withdrawal."""
START_SECONDS = 600.0
_PAUSE_WORDING = "the chain's clock stands still until the validator can work again"
_FULL_DISK_WORDING = "the disk is full, so nothing new is taken and the clock stands still; free some space"
_AFTER_A_MOVE = (
    "Members in its local network find it by themselves. Phones whose link has the old address need a new one, from "
    "`hydra-node host start --by-address` or `hydra-node people link NAME --by-address`"
)


@dataclass(frozen=True, slots=True)
class InvitationLinks:
    """The links of one invitation to a hosted network, and how many newcomers they still admit.

    Attributes:
        number: Identifies the invitation, for example to revoke it.
        uses_left: How many more computers can join with the `link`.
        places_left: How many more people can join the web page, with either link.
        link: Admits computers and people.
        page_link: Admits only people, so it is the one to show to a class.
        page_link_by_address: The same for phones that cannot resolve a `.local` name. It fails when the host moves.
        has_own_certificate: Whether browsers warn of the page, because the host has made its certificate.
        name: What the host's owner calls the invitation.
    """

    number: int
    uses_left: int
    places_left: int
    link: str
    page_link: str
    page_link_by_address: str
    has_own_certificate: bool
    name: str


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member of a hosted network.

    Attributes:
        name: What the host calls it. "page" stands for the browsers that train.
        state: That of its `Computer`, which is "ready", "training", "paused" or "away"; or else "removed".
        reason: Why it is in that state, or "". For the page, this describes the tabs that people lend.
        confirmed: Whether the host's owner has confirmed it, so that it may train and get a job's data.
        may_sponsor: Whether it may open jobs and campaigns.
        samples: The training samples for which it has been paid.
        items: The items of data that it has submitted.
        sponsored: The jobs and campaigns that it has opened.
        earned_wei: The rewards that it has claimed.
        credits_wei: What it can spend, without its stake.
        invitation: The number of the invitation with which it has joined.
        address: Its account.
    """

    name: str
    state: str
    reason: str
    confirmed: bool
    may_sponsor: bool
    samples: int
    items: int
    sponsored: int
    earned_wei: int
    credits_wei: int
    invitation: int | None
    address: str


@dataclass(frozen=True, slots=True)
class PersonStatus:
    """A person who has joined a hosted network's page.

    Attributes:
        number: Stands for the name wherever a person is named.
        name: What the person has chosen to be called.
        state: Whether the person is confirmed or removed.
        items: The items of data that the person has given, and has not withdrawn.
        samples: The training samples that the page has accepted from the person's tabs.
        barred: Whether one of those tabs has returned a false result, after which none of them gets work.
        invitation: The number of the invitation with which the person has joined.
        texts: The recordings whose text the person has written, corrected or accepted.
    """

    number: int
    name: str
    state: PersonState
    items: int
    samples: int
    barred: bool
    invitation: int
    texts: int = 0


@dataclass(frozen=True, kw_only=True)
class HostStatus:
    """The state of a running hosted network: where it can be reached, what is wrong, and which invitations are open.

    Attributes:
        pid: The host's process.
        addresses: Each HOST:PORT that its links name, besides that of a proxy.
        reachable_from: Where members can connect from, in words.
        problems: What needs the owner's attention, each with its remedy.
        stopped_jobs: What has become of each job that the host has stopped for a withdrawal in the last days.
        advice: What to do if somebody cannot connect although there is no problem, or "".
        invitations: Those that have not been revoked.
        organizer_link: The secret link of the organizer's page, which changes at each start, or "" if that is down.
        log: The host's log file. Those of the validator and the page are beside it.
    """

    pid: int
    addresses: tuple[str, ...]
    reachable_from: str
    problems: list[str]
    stopped_jobs: list[str]
    advice: str
    invitations: list[InvitationLinks]
    organizer_link: str
    log: Path


class HostedNetwork:
    """The network that this machine hosts for a group. It runs in the background, and lives in the `client`'s home.

    Example:
        >>> network = HostedNetwork(Client())
        >>> network.start().invitations[0].link
        'https://hydra-0123456789ab.local:8480/#class=...'
    """

    def __init__(self, client: Client) -> None:
        self._session = client.session
        self._folder = HostFolder(client.config.home / HOST_FOLDER)
        self._chains: dict[int, ChainClient] = {}

    def start(
        self,
        *,
        restore: str | Path | None = None,
        new_chain: bool = False,
        translation: str | Path | None = None,
        **options: Any,
    ) -> HostStatus:
        """Create or resume the network, have it start after a reboot, and make the client its first member.

        It is safe to repeat. A new network gets an invitation for 50 members and 50 people.

        Args:
            restore: A file from `backup` to start from. If the home has that network, it only gets what it lacks.
            new_chain: Replace the chain, as the host does by itself if it finds damage. Running jobs end.
            translation: A JSON file with the words of the page for phones. The network keeps a copy.
            **options: Fields of `HostOptions`, such as `address="hydra.example.org"`. The others stay as they were.

        Raises:
            HydraError: An option is invalid, a port is taken, or the client's home uses another network.
        """
        from hydra_node.daemon.onboarding import restart_if_host_moves
        from hydra_node.hosting.recovery.replacement import refuse_newer

        session, folder = self._session, self._folder
        replace(HostOptions(), **options)  # checks them before anything changes
        words = None if translation is None else Translation.load(Path(translation))
        with self._locked():
            refuse_newer(folder)
            if restore is not None:
                self._restore(Path(restore))
            first_nonce = ChainRecord.load(folder.chains_file).first_nonce
            self._repair(new_chain=new_chain)
            is_member = self.is_own and session.key_file is not None and session.key_file.exists()
            if not is_member:
                self._require_free_home()
            earlier = folder.options()
            wanted = replace(earlier, **options)
            if wanted != earlier:
                supervisor.stop(folder.record_file)
            folder.save_options(wanted)
            if words is not None:
                self._translate_page(words)
            if not folder.exists():
                Identity.load_or_create(folder.key_file)
            state = self._start_process()
            self._note_new_chain(first_nonce)
            if wanted.at_boot:
                self._start_at_boot()
            else:
                self._boot_entry().remove()

            if is_member:
                with restart_if_host_moves(session):
                    self._update_own_addresses(state)
            else:
                self._join(state)
            self._continue_collections()
            if len(self._book().invitations) == 1:  # the owner's own
                self._invite(DEFAULT_USES, DEFAULT_PLACES)
            session.report(Busy("waiting for the organizer's page"))
            supervisor.poll(lambda: self._organizer_link() or self._state().organizer_failure, START_SECONDS)
            if wanted.proxy_url != earlier.proxy_url:
                reach.await_proxy(folder, session.note)
        return self.status()

    def stop(self) -> bool:
        """Stop the network and the owner's background node, and no longer start the network after a reboot.

        The chain's clock stands still until the next `start`, so no job or campaign misses a deadline. After `start`,
        the node follows the owner's jobs again.

        Returns:
            Whether the network was running.
        """
        if not self._folder.exists():
            return False
        with self._locked():
            self._boot_entry().remove()
            self._finish_withdrawals()
            was_running = supervisor.stop(self._folder.record_file)
            # The node comes second, so that the chain's clock already stands still when it stops serving.
            if self.is_own:
                if background.stop(volunteer_folder(self._session.config.home)):
                    self._session.note("this computer has stopped training too")
                background.stop(self._session.node_folder, lambda each: each.rank is Rank.SERVICE)
            return was_running

    def status(self) -> HostStatus:
        """Return the network's addresses, problems and open invitations. Raises HydraError if it is not running."""
        pid = self._require_running()
        state = self._state()
        found = state.reach or reach.HostReachability((), "not checked yet")
        problems = [
            found.problem,
            reach.check_proxy(self._folder),
            _FULL_DISK_WORDING if state.is_disk_full else _PAUSE_WORDING if state.is_paused else "",
            *state.damage,
            *state.failures,
            state.organizer_failure,
            state.campaign_failure,
        ]
        problems += [
            f"{name} sends so many requests or transactions that the host slows them down" for name in state.slowed
        ]
        if state.former_host:
            problems.append(f"this computer's address has changed from {state.former_host}. {_AFTER_A_MOVE}")
        if not extras.installed(extras.Extra.VALIDATOR):
            problems.append(f"campaigns are declined until you {extras.how_to_install(extras.Extra.VALIDATOR)}")
        since = time.time() - STOPPED_JOB_SECONDS
        stopped = [each for each in list_stopped_jobs(self._folder.path.parent) if each.stopped_at > since]
        problems += [each.describe() for each in stopped if each.failure]
        invitations = [each for each in self._book().invitations if not each.is_revoked]
        isolation_advice = reach.ISOLATION_ADVICE if reach.serves_phones_directly(self._folder.options()) else ""
        return HostStatus(
            pid=pid,
            addresses=found.addresses,
            reachable_from=found.summary,
            problems=[problem for problem in problems if problem],
            stopped_jobs=[each.describe() for each in stopped if not each.failure],
            advice="\n".join(filter(None, [isolation_advice, found.advice])),
            invitations=[self._links(each, found.addresses) for each in invitations],
            organizer_link=self._organizer_link(),
            log=self._folder.log_file,
        )

    @property
    def is_own(self) -> bool:
        """Whether the client uses the network that this same Hydra home hosts, and so acts as its owner."""
        return self._folder.exists() and self._session.host_key == self._folder.identity().public_key

    def members(self) -> list[MemberStatus]:
        """List the members with what each has contributed. Raises HydraError if the network is not running."""
        self._require_running()
        running = self._state()
        states = {each.name: (each.state, each.reason) for each in running.computers if not each.is_tab}
        tabs = describe_computers([each for each in running.computers if each.is_tab])
        for service in HostService:
            state = ComputerState.AWAY if service in running.waiting_for else ComputerState.READY
            states[service] = (state, tabs if service is HostService.PAGE else "")
        chain = self._chain()
        totals = self._current_record().totals()
        members = []
        for member in self._book().members:
            account = member.account
            done = totals.get(account, Credits())
            state, reason = states.get(member.name, (ComputerState.AWAY, ""))
            members.append(
                MemberStatus(
                    name=member.name,
                    state="removed" if member.is_removed else state,
                    reason=reason,
                    confirmed=member.is_confirmed,
                    may_sponsor=member.may_sponsor,
                    samples=done.samples,
                    items=done.items,
                    sponsored=done.sponsored,
                    earned_wei=done.earned_wei,
                    credits_wei=chain.token.balance_of(account),
                    invitation=member.invitation or None,
                    address=account,
                )
            )
        return members

    def invite(self, uses: int = DEFAULT_USES, people: int = DEFAULT_PLACES, *, name: str = "") -> InvitationLinks:
        """Create an invitation for up to `uses` computers and `people` users of the web page, and return its links.

        The organizer's page shows it under its `name`, such as that of a class, which no other invitation may have.
        """
        self._require_running()
        name = " ".join(name.split())
        if len(name) > MAX_INVITATION_NAME:
            raise InvalidOptionError("the name is too long", expected=f"at most {MAX_INVITATION_NAME} characters")
        if name.casefold() in map(str.casefold, self._book().invitation_names().values()):
            raise InvalidOptionError(f"another code is called {name!r}", remedy="choose another name")
        if not 0 <= uses <= MAX_MEMBERS:
            raise InvalidOptionError(f"invalid --uses {uses}", expected=f"0 to {MAX_MEMBERS}")
        if not 0 <= people <= MAX_PLACES or not (uses or people):
            raise InvalidOptionError(f"invalid --people {people}", expected=f"{0 if uses else 1} to {MAX_PLACES}")
        return self._links(self._invite(uses, people, name=name), self.status().addresses)

    def confirm(self, *members: str) -> list[str]:
        """Let members' computers train, and so get the data of the jobs in which they do, and return their names.

        Whoever has a link can join under any name, so first check that each computer belongs to somebody in your group.

        Args:
            *members: The members' names or addresses. Without any, all computers that wait are confirmed, after a
                question that lists them.

        Raises:
            HydraError: There is no such member, it has been removed, or the user declines.
        """
        self._require_running()
        book = self._book()
        book.confirm(*members)  # checks the names
        chosen = [book.named(each) for each in members] or book.waiting
        names = [each.name for each in chosen]
        if chosen and not members:
            self._session.confirm(f"May each of these computers get your group's data? {', '.join(names)}")
        for member in chosen:  # only those that were listed, and none that has come meanwhile
            self._rpc().request(operator_api.CONFIRM, member.account)
        return names

    def allow(self, member: str, *, may_sponsor: bool = True) -> None:
        """Let a member open jobs and campaigns. At first, only the host's owner may. This also confirms the member.

        Args:
            member: The member's name or address.
            may_sponsor: False takes the permission back. The jobs and campaigns that the member has opened go on.

        Raises:
            HydraError: There is no such member, or it has been removed.
        """
        self._require_running()
        self._book().allow(member, may_sponsor=may_sponsor)  # checks the name
        self._rpc().request(operator_api.ALLOW, member, may_sponsor)

    def remove(self, member: str) -> int:
        """Shut a member out of the chain, the relay and all peers, and return the number of its invitation.

        That invitation is revoked, since the member could use it again. Members and people who have joined with it
        stay. The member keeps the files that it has already fetched.

        Within seconds, the host cancels all of the member's jobs and campaigns. Certified steps and submitted data are
        still paid, and stakes and bonds are free again a few minutes later.
        """
        self._require_running()
        book = self._book()
        found = book.named(member)
        book.remove(member)  # checks it before the question
        question = f"Remove {found.name}, and revoke invitation {found.invitation}?"
        if openings := cancellation.unended_jobs(self._chain().history, found.account):
            names = ", ".join(display_name(each.kind, each.job_id) for each in openings)
            question += f" This ends their {names}. Certified work and submitted data are still paid."
        self._session.confirm(question)
        self._rpc().request(operator_api.REMOVE, found.account)
        return found.invitation

    def revoke(self, invitation: int) -> None:
        """Revoke the invitation with this number, so that nobody else can join with it. Those who have joined stay."""
        self._require_running()
        self._book().revoke(invitation)  # checks the number
        self._rpc().request(operator_api.REVOKE, invitation)

    def backup(self, file: str | Path) -> None:
        """Save the network's keys, people, members, collections, models and credits in a new file, while it goes on.

        The file holds voices and keys without encryption, and whoever restores it is the owner. It has no chain, so a
        job that is running does not go on after a restore.
        """
        from hydra_node.hosting import migration
        from hydra_node.hosting.recovery.backups import write_backup
        from hydra_node.hosting.recovery.replacement import load_record, refuse_newer
        from hydra_node.hosting.upkeep import tidy_collections
        from hydra_node.networks.own_host import awaits_migration

        path = Path(file).absolute()
        self._require_network()
        if path.exists():
            raise HydraError(f"{path} already exists", remedy="name a new file")
        if not path.parent.is_dir() or path.is_relative_to(self._folder.path):
            expected = f"a file in an existing folder outside {self._folder.path}"
            raise HydraError(f"cannot write the backup to {path}", expected=expected)
        refuse_newer(self._folder)
        running = supervisor.find(self._folder.record_file, str)
        if running and not running.details and not awaits_migration(self._folder.path):
            record = self._current_record()
        else:
            with self._locked():
                migration.migrate(self._folder, self._session.report)
                record = load_record(self._folder)
        tidy_collections(self._folder)  # so that no collection's examples repeat what was withdrawn from another
        write_backup(self._folder, record, path, self._session.report)

    # The people on the page

    def people(self) -> list[PersonStatus]:
        """List the people who have joined the page. Raises HydraError if the network is not running."""
        self._require_running()
        states = [each.state for each in self._folder.collections.all()]
        people = []
        with contextlib.ExitStack() as stack, self._people() as book:
            ledgers = [stack.enter_context(BrowserLedger.opened(each)) for each in self._folder.path.glob(TAB_LEDGERS)]
            for each in book.everybody():
                work = [ledger.statement(each.account.lower()).account for ledger in ledgers]
                trained = sum(one.samples for one in work), any(one.is_banned for one in work)
                items = sum(one.count_present(each.account) for one in states)
                texts = sum(one.texts.count_by(each.account) for one in states)
                people.append(PersonStatus(each.number, each.name, each.state, items, *trained, each.invitation, texts))
        return people

    def confirm_people(self, *names: str) -> list[str]:
        """Let people vote on recordings and train in their browsers, and return their names.

        Anybody can scan a class's code several times, so first check that each name stands for a different person.

        Args:
            *names: The people's names or numbers. Naming a removed person admits them again. Without any name, all
                people who wait are confirmed, after a question that lists them.

        Raises:
            HydraError: There is no such person, or the user declines.
        """
        with self._people() as book:
            waiting = [each for each in book.everybody() if each.state is PersonState.UNCONFIRMED]
            chosen = [book.named(name) for name in names] or waiting
            if chosen and not names:
                self._session.confirm(f"Is each of these a different person? {', '.join(p.name for p in chosen)}")
            book.set_state(chosen, PersonState.CONFIRMED)  # only those who were listed, and nobody who came meanwhile
        return [each.name for each in chosen]

    def person_link(self, name: str, *, replace: bool = False, by_address: bool = False) -> str:
        """Return the secret link that identifies a person on the network's web page, as for one who has lost it.

        Args:
            name: The person's name or number.
            replace: Make a new link, because somebody else may have the old one, which then no longer works.
            by_address: Name the host by its IP address, for a phone that cannot resolve its `.local` name.

        Raises:
            HydraError: There is no such person.
        """
        with self._people() as book:
            person = book.named(name)
            page = reach.page_url(self._folder, by_name=not by_address)
            return (book.replace_link(person) if replace else person).link(page)

    def remove_person(self, name: str) -> str:
        """Stop a person from giving data, voting and training, discard their votes, and return their name.

        The person's rows stay until the person withdraws them, which their link still allows, or a sponsor drops them.
        The texts that the person has written for others' recordings do not count until the person is confirmed again.

        Raises:
            HydraError: There is no person with this name or number, or the user declines.
        """
        from hydra_node.collection import parts  # imports the readers of tables

        with self._people() as book:
            person = book.named(name)
            self._session.confirm(f"Remove {person.name}, and discard their votes and texts?")
            book.set_state([person], PersonState.REMOVED)
            removed = [each.account for each in book.everybody() if each.state is PersonState.REMOVED]
        for collection in self._folder.collections.all():  # the page would do it too, but may be stopped
            parts.ignore_authors(collection, removed)
        return person.name

    def share_model(self, job: int | None) -> None:
        """Let confirmed people dictate on the page to the speech model of an ended job, or with None to none.

        The host runs the model, and keeps nothing that people dictate.

        Raises:
            HydraError: The host keeps no speech model of that job.
        """
        from hydra_node.hosting import sharing

        self._require_running()
        sharing.share(self._folder, job)

    def _people(self) -> contextlib.AbstractContextManager[PeopleStore]:
        self._require_network()
        return PeopleStore.opened(self._folder.people_file)

    # Starting

    def _restore(self, file: Path) -> None:
        from hydra_node.hosting.recovery.backups import restore_backup

        was_running = supervisor.stop(self._folder.record_file)
        try:
            is_merged = restore_backup(file, self._folder, self._session.report)
        except HydraError, OSError:
            if was_running:
                self._start_process()
            raise
        self._session.note(
            "the backup is merged into this home's network, which has lost nothing newer"
            if is_merged
            else "warning: whoever you have removed since this backup is back, and revoked or replaced links work "
            "again; see `hydra-node host status` and `hydra-node people list`, and repeat what you did. Items that "
            "were withdrawn since are back too, until their speakers next open their pages; ask them to"
        )

    def _repair(self, *, new_chain: bool) -> None:
        """Migrate an earlier release's files, unless the host runs, and delete the owner's damaged databases."""
        from hydra_node.hosting import migration
        from hydra_node.hosting.recovery.replacement import ON_REQUEST, prepare_chain
        from hydra_node.networks.own_host import awaits_migration

        folder, home = self._folder, self._session.config.home
        if not folder.exists():
            return
        if new_chain:
            self._session.confirm("Replace the network's chain? Running jobs end, and everything else stays.")
        running = supervisor.find(folder.record_file, str)
        if new_chain or not running or running.details or awaits_migration(folder.path):
            supervisor.stop(folder.record_file)
            migration.migrate(folder, self._session.report)
        if new_chain:
            prepare_chain(folder, ON_REQUEST)
        label = hosted_url.label_of(folder.identity().public_key)  # other networks' files are not the host's business
        files = [each for top in ("accounts", "reviews") for each in (home / top).rglob(f"{label}*.sqlite")]
        if damaged := list(filter(database.is_damaged, files)):
            background.stop(self._session.node_folder, lambda each: each.rank is Rank.SERVICE)
            supervisor.stop(folder.record_file)  # the organizer's page has them open
            for file in damaged:
                database.discard_if_damaged(file)

    def _note_new_chain(self, first_nonce: int) -> None:
        """Tell the owner if the chain is no longer the one whose record had this `first_nonce`."""
        record = ChainRecord.load(self._folder.chains_file)
        if record.first_nonce != first_nonce:
            background.stop(self._session.node_folder, lambda each: each.until_idle)  # it serves the former chain
            self._session.note(
                f"the network has a new chain in place of its last one, because {record.replaced_because}. People, "
                "members, links, collections, models and the record of credits are kept. Jobs that were running have "
                f"ended, and the next number is {record.jobs_before + 1}"
            )

    def _continue_collections(self) -> None:
        from hydra_node.hosting.recovery.next_campaigns import continue_collections  # imports the readers of tables

        if any(not each.state.is_closed for each in self._folder.collections.all()):
            for failure in continue_collections(self._session):
                self._session.note(f"warning: {failure}")

    def _finish_withdrawals(self) -> None:
        """Erase what was withdrawn since the running host last did so, or it would stay until the next start."""
        from hydra_node.hosting.upkeep import awaits_scores, erase_withdrawn, tidy_collections

        if not any(self._folder.collections.set_aside.glob("*/*")):
            return
        try:
            tidy_collections(self._folder)
            if supervisor.find(self._folder.record_file, str):
                erase_withdrawn(self._folder, lambda campaign: awaits_scores(self._chain(), campaign))
        except (HydraError, OSError) as error:
            self._session.note(f"warning: copies of withdrawn items may remain until the next start: {error}")

    def _translate_page(self, translation: Translation) -> None:
        file = self._folder.translation_file
        encoded = msgspec.json.encode(translation)
        if not file.exists() or file.read_bytes() != encoded:
            supervisor.stop(self._folder.record_file)  # the page reads it when it starts
            write_private(file, encoded)
        if gaps := translation.describe_gaps():
            self._session.note(gaps)

    def _require_free_home(self) -> None:
        """Raise HydraError, before anything has started, if the owner could not join."""
        from hydra_node.networks import joining

        check_name(self._session.wallet_name)
        try:
            joining.check_can_join_host(self._session, replace=self.is_own)
        except HydraError as error:
            remedy = "to host a network beside the one that it uses, set HYDRA_HOME to another folder"
            raise HydraError(error.what, remedy=remedy) from None

    def _start_process(self) -> HostState:
        """Start the process unless it runs, and return once members can join and open jobs."""
        folder = self._folder
        self._session.report(Busy("starting the network"))
        rpc = self._rpc(patience=2.0)

        def ready() -> HostState | None:
            record = supervisor.find(folder.record_file, str)
            if record is None:
                return None
            if record.details:
                raise HydraError(f"the host did not start: {record.details}", remedy=f"see {folder.log_file}")
            try:
                state = msgspec.convert(rpc.request(operator_api.STATE), HostState)
            except RpcUnavailableError:
                return None
            if state.is_disk_full:
                raise HydraError(_FULL_DISK_WORDING)
            if state.failures:
                raise HydraError(state.failures[0])
            return state if state.reach and not state.waiting_for and (state.damage or not state.is_paused) else None

        if record := supervisor.find(folder.record_file, str):
            if not record.details and (state := ready()):
                return state
            supervisor.stop(folder.record_file)  # so that whatever its owner has repaired takes effect now
        environment = environment_for(self._session.config.home)
        child = supervisor.start("the host", self._command(), folder.run_folder / "start.log", environment=environment)
        return child.wait_until_ready(ready, START_SECONDS)

    def _start_at_boot(self) -> None:
        entry = self._boot_entry()
        is_new = not entry.exists()
        entry.install(self._command())
        if autostart.has_systemd():
            when = (
                "at boot" if autostart.enable_lingering() else "at login (for boot: sudo loginctl enable-linger $USER)"
            )
        elif autostart.has_desktop():
            when = "at login"
        else:
            when = f"at a desktop login (on a server, have the system run at boot: {shell_command(self._command())})"
        if is_new:
            self._session.note(f"the host starts again {when}; to end that: hydra-node host stop")

    def _join(self, state: HostState) -> None:
        from hydra_node.networks import joining, membership

        session, host_key = self._session, self._folder.identity().public_key
        # The owner's key follows from the host's, so that a backup restores both, and the owner keeps their jobs.
        session.member_keys(host_key).create(session.wallet_name, self._folder.secret("wallet/owner"))
        invitation = self._invite(1, is_for_owner=True)
        link = InvitationLink(host_key, invitation.secret, self._own_addresses(state))
        try:
            joining.enter_hosted(session, link, membership.choose_name(""))
        finally:
            self._rpc().request(operator_api.REVOKE, invitation.number)

    def _update_own_addresses(self, state: HostState) -> None:
        session = self._session
        access = hosted_url.access_in(session.config.rpc)
        assert access is not None
        url = replace(access, addresses=self._own_addresses(state)).url
        settings.update({"rpc": url}, session.config.home)
        session.reconfigure(rpc=url)

    def _own_addresses(self, state: HostState) -> tuple[str, ...]:
        """Return the addresses for the owner's wallet. Without a remote one, its peers would stay on loopback."""
        assert state.reach is not None
        loopback = hosted_url.join_address(LOOPBACK, self._folder.options().port)
        return tuple(dict.fromkeys([loopback, state.reach.addresses[-1]]))

    def _command(self) -> list[str]:
        return python_command("-m", "hydra_node.hosting", str(self._folder.path))

    def _boot_entry(self) -> autostart.LoginEntry:
        digest = hashlib.sha256(bytes(self._folder.path.resolve())).hexdigest()
        return autostart.boot_entry(f"hydra-host-{digest[:8]}")

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other commands from starting or stopping the network."""
        try:
            held = FileLock(private_directory(self._session.config.home) / "host.lock").acquire(timeout=0)
        except Timeout:
            raise HydraError(
                "another command is starting or stopping the host", remedy="wait until it is done"
            ) from None
        with held:
            yield

    # The running network

    def _require_network(self) -> None:
        if not self._folder.exists():
            raise HydraError(f"{self._session.config.home} hosts no network", remedy="run: hydra-node host start")

    def _require_running(self) -> int:
        """Return the host's process ID. Raises HydraError."""
        self._require_network()
        record = supervisor.find(self._folder.record_file, str)
        if record is None:
            raise HydraError("the host is not running", remedy="run: hydra-node host start")
        if record.details:
            raise HydraError(f"the host has failed, and keeps trying: {record.details}")
        return record.process.pid

    def _rpc(self, patience: float = 30.0) -> Rpc:
        return Rpc(self._folder.access(OPERATOR).url, chain_id=HOSTED_CHAIN, retry_timeout=patience)

    def _state(self) -> HostState:
        return msgspec.convert(self._rpc().request(operator_api.STATE), HostState)

    def _current_record(self) -> ChainRecord:
        return ChainRecord.load(self._folder.chains_file).updated(self._chain().history)

    def _book(self) -> MemberBook:
        return MemberBook.load(self._folder.members_file)

    def _organizer_link(self) -> str:
        record = supervisor.find(self._folder.organizer_file, str)
        return record.details if record else ""

    def _chain(self) -> ChainClient:
        """Return a connection to the chain whose history is current. It is kept until the host is started again."""
        pid = self._require_running()
        if pid not in self._chains:
            deployment = Deployment.load(self._folder.deployment_file)
            self._chains = {pid: ChainClient(self._rpc(), deployment, state_dir=self._folder.run_folder)}
        self._chains[pid].history.refresh()
        return self._chains[pid]

    def _invite(self, uses: int, places: int = 0, *, is_for_owner: bool = False, name: str = "") -> HostInvitation:
        number: int = self._rpc().request(operator_api.INVITE, uses, places, is_for_owner, name)
        return self._book().invitations[number - 1]

    def _links(self, invitation: HostInvitation, addresses: tuple[str, ...]) -> InvitationLinks:
        folder, options = self._folder, self._folder.options()
        fragment = f"/#class={invitation.page_pass}"
        page_link = reach.page_url(folder) + fragment
        if options.proxy_address:
            addresses = (*addresses, options.proxy_address)
        with self._people() as book:
            joined = sum(each.invitation == invitation.number for each in book.everybody())
        return InvitationLinks(
            number=invitation.number,
            uses_left=invitation.uses_left,
            places_left=invitation.places - joined,
            link=InvitationLink(folder.identity().public_key, invitation.secret, addresses, page_link).encode(),
            page_link=page_link,
            page_link_by_address=reach.page_url(folder, by_name=False) + fragment,
            has_own_certificate=reach.serves_phones_directly(options),
            name=self._book().invitation_names().get(invitation.number, ""),
        )
