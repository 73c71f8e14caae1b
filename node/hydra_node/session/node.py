"""A wallet's node: its data directory, and the ways in which a process takes part in the peer-to-peer network.

`balance` and `job list` rarely need a peer, so the peer-to-peer stack is imported only when one starts.

Two processes with one peer key would receive each other's traffic, but a command, the background daemon and a trainer
may all be running. The process with the highest `registry.Rank` runs the peer, and another takes over when it exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.chain.events.rollbacks import ChainReplacedError
from hydra_node.chain.wallet.keystore import WalletNotFoundError
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.errors import HydraError
from hydra_node.events import Event, Listener, Notice, Topic
from hydra_node.p2p.errors import DirectoryBusyError, InvalidAddressError
from hydra_node.p2p.tasks import TaskOwner, in_background
from hydra_node.session import peer_key
from hydra_node.session.config import InvalidConfigError, read_setting
from hydra_node.session.recovery import Recovery
from hydra_node.session.registry import Rank, Registration, processes, register
from hydra_node.session.session import Session
from hydra_node.system import filesystem, terminal
from hydra_node.system.sandbox.scratch import temporary_folder

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.ipfs.blockstore.store import BlockStore
    from hydra_node.p2p.host import Host
    from hydra_node.p2p.identity import Identity
    from hydra_node.p2p.node.peer import PeerOptions


log = logging.getLogger(__name__)

CANNOT_SIGN = "without a wallet and a network, it neither reveals data nor claims rewards"


POLL_SECONDS = 0.5
RETRY_SECONDS = 10.0
TAKEOVER_SECONDS = 60.0
Start = Callable[[], contextlib.AbstractAsyncContextManager["Host"]]


class ElectionCandidate:
    """Runs the peer of a data directory in this process, whenever no other process has a better claim to do so.

    Args:
        folder: The data directory.
        me: This process's entry in that directory's registry, which holds its rank.
        start: Returns a context manager that runs the peer.

    Attributes:
        host: The running peer and its services while this process has them, and otherwise None.
    """

    def __init__(self, folder: Path, me: Registration, start: Start) -> None:
        self._folder = folder
        self._me = me
        self._start = start
        self._running = contextlib.AsyncExitStack()
        self.host: Host | None = None

    @contextlib.asynccontextmanager
    async def run_election(self) -> AsyncIterator[None]:
        """For the duration of an `async with` block, start and stop the peer as other processes come and go.

        A request to stop this process cancels the calling task. With the rank EXCLUSIVE, `host` is set on entry and
        never changes.

        Raises:
            DirectoryBusyError: Another process has the same rank, which only commands may share, or does not yield.
            HydraError: The peer failed to start.
        """
        rank = self._me.record.rank
        caller = asyncio.current_task()
        assert caller is not None
        if rank > Rank.COMMAND and sum(each.rank == rank for each in processes(self._folder).values()) > 1:
            raise self._busy()
        async with self._running, TaskOwner() as tasks:
            tasks.start(self._cancel_on_stop(caller))
            await self._step()
            if rank is Rank.EXCLUSIVE:
                await self._take_over()
            else:
                tasks.start(self._follow())
            yield

    async def _take_over(self) -> None:
        for _ in range(int(TAKEOVER_SECONDS / POLL_SECONDS)):
            if self.host is not None:
                return
            await asyncio.sleep(POLL_SECONDS)
            await self._step()
        if self.host is None:
            raise self._busy()

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                await self._step()
            except (HydraError, OSError) as error:
                log.warning("failed to start the node: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _step(self) -> None:
        """Start or stop the node as the registry requires. The directory's lock breaks ties."""
        live = processes(self._folder).values()
        if any(each.rank > self._me.record.rank for each in live):
            if self.host is not None:
                self.host = None
                await self._running.aclose()
        elif self.host is None and not any(each.address for each in live):
            with contextlib.suppress(DirectoryBusyError):
                self.host = await self._running.enter_async_context(self._start())
        address = str(self.host.address) if self.host else ""
        if address != self._me.record.address:
            self._me.update(address=address)

    async def _cancel_on_stop(self, caller: asyncio.Task[object]) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._me.must_stop:
                caller.cancel()
                return

    def _busy(self) -> DirectoryBusyError:
        return DirectoryBusyError(
            f"another process runs a node in {self._folder}",
            remedy=f"see: hydra-node volunteer status --data-dir {terminal.quote(self._folder)}; "
            "stop it, or choose another --data-dir",
        )


@dataclass(frozen=True)
class WalletNode:
    """A wallet's peer-to-peer node: its data directory, and the ways to run a peer with it.

    `ephemeral` and `guest` start a temporary peer that only fetches. `shared`, `exclusive` and `serve` run the wallet's
    own peer, in turn with other processes. A method that is given a chain `client` also discovers peers on chain.
    """

    session: Session

    @property
    def folder(self) -> Path:
        """The data directory, which holds blocks, secrets and journals."""
        return self.session.node_folder

    @property
    def status_command(self) -> str:
        """The `hydra-node volunteer status` command line that shows this node, to suggest to the user."""
        folder = f" --data-dir {terminal.quote(self.folder)}" if self.session.config.data_dir else ""
        return self.session.command("volunteer status") + folder

    def block_store(self) -> BlockStore:
        """Open the node's block store, whose quota follows the setting `disk_limit`. The node need not be running."""
        from hydra_node.ipfs.blockstore.store import BlockStore

        return BlockStore(self.folder / "store", _follow_disk_limit(self.session.config.home))

    def secrets(self) -> SecretStore:
        """Open the node's store of secrets that must survive a restart, such as what reveals a committed submission."""
        return SecretStore(self.folder / "secrets")

    @contextlib.asynccontextmanager
    async def ephemeral(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """Run a temporary peer with a temporary block store, to fetch documents without keeping them."""
        with temporary_folder() as folder:
            async with self._with(data_dir=folder, listen="").guest(client) as host:
                yield host

    @contextlib.asynccontextmanager
    async def guest(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """Run a temporary peer that fetches into the node's block store, whether or not the node is running."""
        from hydra_node.p2p.node.peer import PeerOptions

        filesystem.private_directory(self.folder)
        listen = self.session.config.listen
        any_port = listen and f"{listen.rpartition(':')[0]}:0"
        temporary = self._with(data_dir=self.folder, listen=any_port, announce="")
        async with temporary._peer(client, PeerOptions(relay_limit=0, client_mode=True), guest=True) as host:
            yield host

    def unconnected(self) -> contextlib.AbstractAsyncContextManager[Host]:
        """Run a temporary peer that only reads and writes the node's block store, and looks for no other peer."""
        from hydra_node.p2p.host import Host
        from hydra_node.p2p.node.peer import PeerOptions

        options = PeerOptions(relay_limit=0, client_mode=True)
        read_quota = _follow_disk_limit(self.session.config.home)
        folder = filesystem.private_directory(self.folder)
        return Host.start(
            folder, listen="127.0.0.1:0", guest=True, remembers_peers=False, read_quota=read_quota, options=options
        )

    @contextlib.asynccontextmanager
    async def shared(self, client: ChainClient, *jobs: int) -> AsyncIterator[Host]:
        """Give a command a temporary peer, and also run the wallet's own peer whenever no other process does.

        Args:
            client: The connection to the chain.
            *jobs: The jobs that the caller handles itself, so that the background duties leave them alone.

        Yields:
            The temporary peer, which shares the wallet's block store.
        """
        with self._register(Rank.COMMAND, client) as me:
            me.update(attending=jobs)
            candidate = ElectionCandidate(self.folder, me, partial(self.running, client))
            async with candidate.run_election(), self.guest(client) as host:
                yield host

    @contextlib.asynccontextmanager
    async def exclusive(
        self, client: ChainClient, options: PeerOptions | None = None, *, is_protected: bool = False
    ) -> AsyncIterator[tuple[Host, Registration]]:
        """Run the wallet's peer in this process, under the key by which the chain knows it, as a trainer must.

        The background daemon hands the peer over for as long as the block lasts.

        Args:
            client: The connection to the chain.
            options: How the peer presents itself to others.
            is_protected: Whether `volunteer stop` must spare this process.

        Yields:
            The running peer, and this process's entry in the registry, in which a trainer lists its jobs.

        Raises:
            DirectoryBusyError: Another such role runs in this data directory.
            WalletInUseError: One runs on another machine, at the start or later.
        """
        with self._register(Rank.EXCLUSIVE, client) as me:
            me.update(is_protected=is_protected)
            start = partial(self.running, client, options, is_named=True)
            candidate = ElectionCandidate(self.folder, me, start)
            async with candidate.run_election():
                assert candidate.host is not None
                watch = partial(peer_key.watch, candidate.host, partial(self.guest, client))
                async with in_background(Recovery(self.folder, _log_event).run(watch)):
                    yield candidate.host, me

    @contextlib.asynccontextmanager
    async def running(
        self,
        client: ChainClient | None,
        options: PeerOptions | None = None,
        *,
        is_named: bool = False,
        on_idle: Callable[[], None] = lambda: None,
        on_chain_replaced: Callable[[], None] = lambda: None,
    ) -> AsyncIterator[Host]:
        """Run the wallet's peer for the duration of an `async with` block, without regard for other processes.

        Args:
            client: With a connection to the chain, the node also performs the wallet's duties, such as claiming
                rewards.
            options: How the peer presents itself. By default it relays for nobody, since it probably runs in a home.
            is_named: Whether to use the peer key by which the chain knows the wallet; see `peer_key`.
            on_idle: Called whenever no duty is left.
            on_chain_replaced: Called if the duties have ended because the host has begun a new chain.
        """
        from hydra_node.p2p.node.peer import PeerOptions

        async def perform_duties(host: Host, client: ChainClient, account: str) -> None:
            perform = partial(self.session.daemon.perform_duties, self.session, host, client, account, on_idle)
            try:
                await Recovery(self.folder, _log_event).run(perform)
            except ChainReplacedError:
                on_chain_replaced()

        starting = self._peer(client, options or PeerOptions(relay_limit=0), is_named=is_named)
        async with starting as host, TaskOwner() as tasks:
            if client is not None:
                with contextlib.suppress(WalletNotFoundError):  # a bootstrap peer needs no wallet
                    account = client.address if client.sender else self.session.address
                    tasks.start(perform_duties(host, client, account))
            yield host

    async def serve(
        self, client: ChainClient | None, report: Listener, *, relays: bool, until_idle: bool = False
    ) -> None:
        """Do the background daemon's work: run the wallet's peer and its duties whenever no trainer or validator does.

        Args:
            client: The connection to the chain, if there is a network.
            report: Is told when the peer starts to serve.
            relays: Whether to relay traffic for other peers.
            until_idle: Return once no duty is left, instead of running until canceled.

        Raises:
            ChainReplacedError: The host has begun a new chain, for which this node would block its data directory.
        """
        from hydra_node.p2p.node.peer import PeerOptions

        relay_limit = read_setting(self.session.config.home, "relay_limit") if relays else 0
        options = PeerOptions(relay_limit=relay_limit * 1e6)
        caveat = "" if client and client.sender else f"; {CANNOT_SIGN}"
        finished = asyncio.Event()
        is_replaced = False

        def on_idle() -> None:
            if until_idle:
                finished.set()

        def on_chain_replaced() -> None:
            nonlocal is_replaced
            is_replaced = True
            finished.set()

        @contextlib.asynccontextmanager
        async def run_node() -> AsyncIterator[Host]:
            async with self.running(client, options, on_idle=on_idle, on_chain_replaced=on_chain_replaced) as host:
                details = {"address": str(host.address), "data_dir": str(self.folder)}
                report(Notice(f"serving at {host.address}{caveat}", Topic.SERVING, details=details))
                yield host

        with self._register(Rank.SERVICE, client) as me:
            me.update(until_idle=until_idle)
            async with ElectionCandidate(self.folder, me, run_node).run_election():
                await finished.wait()
        if is_replaced:
            raise ChainReplacedError

    def hand_over(self, report: Listener, job: int, submission: int | None = None) -> None:
        """Start the background daemon unless it is running, so that a command can exit and leave a job's work to it.

        This blocks until the daemon runs.

        Args:
            report: Receives a notice that tells the user about the daemon.
            job: The ID of the job that the notice concerns.
            submission: The ID of the submission that the notice concerns, if any.
        """
        record = self.session.daemon.ensure_running(self.session)
        does = "serves your jobs" + (" and claims your rewards" if record.unlocked else ", but cannot claim")
        text = f"a background node {does}; see: {self.status_command}"
        report(Notice(text, Topic.IN_BACKGROUND, job=job, submission=submission, details={"pid": record.pid}))

    def _register(self, rank: Rank, client: ChainClient | None) -> contextlib.AbstractContextManager[Registration]:
        unlocked = client is not None and client.sender is not None
        return register(self.folder, rank, unlocked=unlocked, **network_and_account(client))

    def _with(self, **settings: Any) -> WalletNode:
        return WalletNode(replace(self.session, config=replace(self.session.config, **settings)))

    async def _choose_identity(self, client: ChainClient | None, *, is_named: bool) -> Identity | None:
        """Return the node's peer key, or None for the key file of a node without a wallet. Raises WalletInUseError."""
        from hydra_node.protocol.jobs import peer_discovery

        if client is None or client.sender is None:
            return None
        if not is_named and not self.session.config.announce:
            return peer_key.local_identity(client, self.folder)

        identity = peer_key.wallet_identity(client)
        announced = await asyncio.to_thread(peer_discovery.announced_peers, client)
        own = [each for each in announced if each.peer_id == identity.peer_id]
        others = [str(each) for each in announced if each not in own]
        # A guest would discover these by itself, but only after its first lookup had found nothing.
        entries = random.sample(others, min(len(others), peer_discovery.MAX_BOOTSTRAP_PEERS))
        async with self._with(bootstrap=(*self.session.bootstrap(), *entries)).guest(client) as guest:
            published = await guest.node.resolve(identity.peer_id)
            await peer_key.require_unused(guest, identity.peer_id, [*published, *own])
        return identity

    @contextlib.asynccontextmanager
    async def _peer(
        self, client: ChainClient | None, options: PeerOptions, *, guest: bool = False, is_named: bool = False
    ) -> AsyncIterator[Host]:
        """With `client`, also discover peers on chain, and publish this node's address there if `announce` is set."""
        from hydra_node.p2p.address import parse_listen
        from hydra_node.p2p.host import Host, default_listen_address
        from hydra_node.protocol.jobs import peer_discovery

        peers = self.session.bootstrap()
        config = self.session.config
        listen = config.listen
        if config.announce:
            if not listen or parse_listen(listen)[1] == 0:
                raise InvalidAddressError(
                    f"cannot announce {config.announce} without a fixed port", remedy="pass --listen 0.0.0.0:4001"
                )
            options = replace(options, advertise=parse_listen(f"{config.announce}:0")[0])
        if client is not None and not listen and not peers:
            announced = await asyncio.to_thread(peer_discovery.announced_peers, client)
            if announced:
                listen = default_listen_address(address.host for address in announced)

        upload_limit = read_setting(config.home, "upload_limit")
        starting = Host.start(
            self.folder,
            listen=listen,
            bootstrap=peers,
            identity=None if guest else await self._choose_identity(client, is_named=is_named),
            guest=guest,
            upload_limit=upload_limit and upload_limit * 1e6,
            read_quota=_follow_disk_limit(config.home),
            options=replace(options, membership=self.session.membership()),
        )
        async with starting as host, contextlib.AsyncExitStack() as stack:
            if client is not None:
                if host.node.admission is not None and not guest:  # a guest leaves serving to the directory's node
                    from hydra_node.protocol.access import BlockAccess

                    host.exchange.allows = BlockAccess(host, client).allows
                elif not guest:
                    from hydra_node.protocol.secrecy import guard_seals

                    guard_seals(host, client)
                if config.announce:
                    await asyncio.to_thread(peer_discovery.announce, client, host.identity, host.address)
                await stack.enter_async_context(peer_discovery.discover_peers(host.node, client))
            yield host


def _log_event(event: Event) -> None:
    log.warning("%s", event)


def network_and_account(client: ChainClient | None) -> dict[str, str]:
    """Return the "network" and the "account" of a chain connection, which processes that share a node compare.

    A connection that cannot sign has no account, and without a connection the result is empty.
    """
    if client is None:
        return {}
    serves = {"network": f"{client.deployment.chain_id}:{client.escrow.address}"}
    if client.sender is not None:
        serves["account"] = client.address
    return serves


def _follow_disk_limit(home: Path) -> Callable[[], int | None]:
    """Return a function that reads the setting `disk_limit` in bytes. Raises InvalidConfigError if it is invalid."""
    gigabytes = read_setting(home, "disk_limit")

    def read_quota() -> int | None:
        nonlocal gigabytes
        try:
            gigabytes = read_setting(home, "disk_limit")
        except (InvalidConfigError, OSError) as error:  # a typing error must neither end a job nor lift the limit
            log.debug("keeping the earlier disk limit: %s", error)
        return None if gigabytes is None else round(gigabytes * 1e9)

    return read_quota
