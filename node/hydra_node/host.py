"""The services every participant runs: a peer, a block store, and a local Kubo RPC server that exposes both."""

import contextlib
import os
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Self

from filelock import FileLock, Timeout

from hydra_node.p2p.address import PeerAddress, parse_port
from hydra_node.p2p.dht.service import STATE_FILE, load_state
from hydra_node.p2p.errors import DirectoryBusyError, InvalidAddressError
from hydra_node.p2p.exchange.banlist import BanList
from hydra_node.p2p.exchange.blocks import BlockExchange, ExchangeOptions
from hydra_node.p2p.exchange.download import Downloads
from hydra_node.p2p.exchange.provider import PinProvider
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import NodeOptions, PeerNode
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.peerstore import PEERSTORE_FILE, read_addresses
from hydra_node.storage.blockstore.fetching import FetchingReader, FetchLeaves
from hydra_node.storage.blockstore.maintenance import Maintenance
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.kubo.bridge import KuboBridge, TimedFetch
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.storage.kubo.server import ConnectedPeer, KuboRpcServer, Traffic

API_FILE = "api"
"""File in the data directory that holds the Kubo RPC multiaddr while the host runs, as in a Kubo repository."""


@dataclass(frozen=True, slots=True)
class Host:
    """A running IPFS node that provides its pinned content to peers and fetches missing blocks from them.

    Attributes:
        directory: Data directory.
        identity: The peer's key pair.
        node: Peer connections and the DHT.
        store: Local block store.
        exchange: Block exchange with other peers.
        ipfs: Synchronous client of the Kubo RPC server. From asyncio code, call it with `asyncio.to_thread`.
        api: Multiaddr of the Kubo RPC server.
        address: Address that other peers can dial.
        fetch: Fetches blocks into the store, from peers and from the Kubo daemon if there is one.
    """

    directory: Path
    identity: Identity
    node: PeerNode
    store: BlockStore
    exchange: BlockExchange
    ipfs: IpfsClient
    api: str
    address: PeerAddress
    fetch: TimedFetch

    @property
    def peer_id(self) -> PeerId:
        """This host's peer ID."""
        return self.identity.peer_id

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls,
        directory: Path,
        *,
        listen: str = "",
        bootstrap: Sequence[str] = (),
        api_port: int = 0,
        upload_limit: float | None = None,
        options: NodeOptions | None = None,
        ipfs_api: str | None = None,
    ) -> AsyncIterator[Self]:
        """Run a host for the duration of an `async with` block.

        Args:
            directory: Data directory for the key, the peer store and blocks.
            listen: `HOST:PORT`; port 0 picks a free one. The default is reachable by the bootstrap or saved peers.
            bootstrap: Multiaddrs of bootstrap peers, which may still be offline.
            api_port: Port of the Kubo RPC server; 0 picks a free one.
            upload_limit: Total block upload rate in bytes per second, or None for unlimited.
            options: Transport, DHT and relay settings.
            ipfs_api: RPC address of a Kubo daemon to bridge to, or "" for none. The default is HYDRA_IPFS_API.

        Raises:
            InvalidAddressError: `listen` or a bootstrap address is malformed.
            PortUnavailableError: The listen address cannot be bound.
            IdentityFileUnusableError: The key file cannot be created or loaded.
            DirectoryBusyError: Another process is using `directory`.
            StorageError: The block store or the RPC server cannot be opened, or `ipfs_api` is malformed.
        """
        entries = [PeerAddress.parse(text) for text in bootstrap]
        host, port = parse_listen(listen or default_listen_address(bootstrap_hosts(entries, directory / "peer")))
        identity = Identity.load_or_create(directory / "peer.key")
        store = BlockStore(directory / "store")
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(lock_directory(directory, label="--data-dir"))
            node = await stack.enter_async_context(
                PeerNode.start(identity, host, port, entries, directory / "peer", options=options)
            )
            assert node.address is not None
            exchange = BlockExchange(
                node, store, ExchangeOptions(upload=upload_limit), BanList(directory / "peer" / "banlist.json")
            )
            downloads = Downloads(node, store, exchange)
            fetch: TimedFetch = exchange.fetch
            fetch_leaves: FetchLeaves = downloads.fetch_below
            if kubo := os.environ.get("HYDRA_IPFS_API") if ipfs_api is None else ipfs_api:
                bridge = KuboBridge(kubo, store, identity.peer_id, fetch, fetch_leaves)
                await stack.enter_async_context(bridge.running())
                fetch, fetch_leaves = bridge.fetch, bridge.fetch_leaves
            reader = FetchingReader(store, fetch, fetch_leaves)
            rpc = await stack.enter_async_context(
                KuboRpcServer(
                    store,
                    fetch,
                    fetch_leaves=fetch_leaves,
                    port=api_port,
                    peer_id=identity.peer_id,
                    peers=lambda: _connected(node),
                    traffic=lambda: Traffic(exchange.received, exchange.uploads.sent),
                )
            )
            stack.enter_context(_api_file(directory / API_FILE, rpc.api))
            ipfs = stack.enter_context(IpfsClient(rpc.api))
            tasks = TaskOwner()
            stack.push_async_callback(tasks.close)
            tasks.start(PinProvider(store, exchange).run())
            tasks.start(Maintenance(store, reader).run())
            yield cls(directory, identity, node, store, exchange, ipfs, rpc.api, node.address, fetch)


@contextlib.contextmanager
def lock_directory(directory: Path, *, label: str) -> Iterator[None]:
    """Lock a data directory, because two processes that share a key would receive each other's traffic.

    Raises DirectoryBusyError, whose remedy refers to the directory as `label` (for example, a CLI option).
    """
    lock = FileLock(directory / "running", thread_local=False)
    try:
        lock.acquire(timeout=0)
    except Timeout:
        raise DirectoryBusyError(
            f"another process runs a node in {directory}", remedy=f"stop it, or choose another {label}"
        ) from None
    try:
        yield
    finally:
        lock.release()


@contextlib.contextmanager
def _api_file(path: Path, api: str) -> Iterator[None]:
    """Write the API file for local clients and remove it on exit. A crash leaves a stale file."""
    path.write_text(api, encoding="ascii")
    try:
        yield
    finally:
        path.unlink(missing_ok=True)


def read_api_address(directory: Path) -> str:
    """Return the Kubo RPC multiaddr of the host running in `directory`. Raises DirectoryBusyError."""
    try:
        return (directory / API_FILE).read_text(encoding="ascii")
    except FileNotFoundError:
        raise DirectoryBusyError(f"the node in {directory} is starting or shutting down", remedy="try again") from None


def bootstrap_hosts(entries: Iterable[PeerAddress], state_dir: Path | None) -> list[str]:
    """Return the IP addresses of the bootstrap peers or, if there are none, of the peers saved by the last run."""
    if (own := [entry.host for entry in entries]) or state_dir is None:
        return own
    saved = [host for host, _ in load_state(state_dir / STATE_FILE)[0]]
    return saved or [address.host for address in read_addresses(state_dir / PEERSTORE_FILE)]


def default_listen_address(others: Iterable[str]) -> str:
    """Return a listen address reachable from the given IP addresses: loopback, unless one of them is remote."""
    hosts = [ip_address(other) for other in others]
    if all(host.is_loopback for host in hosts):
        return "[::1]:0" if hosts and all(host.version == 6 for host in hosts) else "127.0.0.1:0"
    return "[::]:0" if any(host.version == 6 for host in hosts) else "0.0.0.0:0"


def parse_listen(text: str) -> tuple[str, int]:
    """Parse HOST:PORT, where HOST is an IP literal (IPv6 in brackets) and PORT may be 0. Raises InvalidAddressError."""
    name, _, port = text.rpartition(":")
    try:
        host = str(ip_address(name.removeprefix("[").removesuffix("]")))
    except ValueError as error:
        raise InvalidAddressError(
            f"invalid listen address {text!r}", expected="IP:PORT such as 127.0.0.1:4001"
        ) from error
    return host, 0 if port == "0" else parse_port(port)


def _connected(node: PeerNode) -> list[ConnectedPeer]:
    return [ConnectedPeer(str(peer), address) for peer, address in node.connected()]
