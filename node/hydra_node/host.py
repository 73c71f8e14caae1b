"""What every participant runs: a peer, a block store, and a Kubo RPC of its own through which its agents reach both."""

import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Self

from filelock import FileLock, Timeout

from hydra_node.p2p.address import PeerAddress, parse_port
from hydra_node.p2p.dht.service import STATE_FILE, left_behind
from hydra_node.p2p.errors import DirectoryBusyError, InvalidAddressError
from hydra_node.p2p.exchange.banlist import BanList
from hydra_node.p2p.exchange.blocks import BlockExchange, ExchangeOptions
from hydra_node.p2p.exchange.download import Downloads
from hydra_node.p2p.exchange.provider import Announcer
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import NodeOptions, PeerNode
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.peerstore import BOOK_FILE, read_addresses
from hydra_node.storage.blockstore.fetching import FetchingReader
from hydra_node.storage.blockstore.maintenance import Maintenance
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.storage.kubo.server import ConnectedPeer, KuboRpcServer, Traffic

API_FILE = "api"
"""In a running participant's directory: the multiaddr of its Kubo RPC, as Kubo writes it into its own."""


@dataclass(frozen=True, slots=True)
class Host:
    """A running participant; its files are in `directory`.

    `ipfs` is synchronous: asyncio callers use `asyncio.to_thread`.

    `api` is the multiaddr of the Kubo RPC. What is pinned in the store is announced to the other peers, and what is
    missing is fetched from them.
    """

    directory: Path
    identity: Identity
    node: PeerNode
    store: BlockStore
    exchange: BlockExchange
    ipfs: IpfsClient
    api: str
    address: PeerAddress

    @property
    def peer_id(self) -> PeerId:
        """The participant's peer id."""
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
    ) -> AsyncIterator[Self]:
        """A participant that lives in `directory` (key, known peers, blocks), for the duration of the `async with`.

        `listen` is HOST:PORT, port 0 for any, and by default where the first peers, or those of
        the last run, can answer; `bootstrap` are peer addresses,
        which need not be up yet; `upload_limit` bounds, in bytes a second, the blocks sent to all peers together.
        Raises InvalidAddressError, PortUnavailableError, IdentityFileUnusableError, DirectoryBusyError, StorageError.
        """
        entries = [PeerAddress.parse(text) for text in bootstrap]
        host, port = parse_listen(listen or listening(first_hosts(entries, directory / "peer")))
        identity = Identity.load_or_create(directory / "peer.key")
        store = BlockStore(directory / "store")
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(alone(directory, called="--data-dir"))
            node = await stack.enter_async_context(
                PeerNode.start(identity, host, port, entries, directory / "peer", options=options)
            )
            assert node.address is not None
            exchange = BlockExchange(
                node, store, ExchangeOptions(upload=upload_limit), BanList(directory / "peer" / "liars.json")
            )
            downloads = Downloads(node, store, exchange)
            reader = FetchingReader(store, exchange.fetch, downloads.fetch_below)
            rpc = await stack.enter_async_context(
                KuboRpcServer(
                    store,
                    exchange.fetch,
                    fetch_below=downloads.fetch_below,
                    port=api_port,
                    peer_id=identity.peer_id,
                    peers=lambda: _connected(node),
                    traffic=lambda: Traffic(exchange.received, exchange.uploads.sent),
                )
            )
            stack.enter_context(_told(directory / API_FILE, rpc.api))
            ipfs = stack.enter_context(IpfsClient(rpc.api))
            tasks = TaskOwner()
            stack.push_async_callback(tasks.close)
            tasks.start(Announcer(store, exchange).run())
            tasks.start(Maintenance(store, reader).run())
            yield cls(directory, identity, node, store, exchange, ipfs, rpc.api, node.address)


@contextlib.contextmanager
def alone(directory: Path, *, called: str) -> Iterator[None]:
    """No other process uses the directory meanwhile: with one key, each would be reached in the other's place.

    Raises DirectoryBusyError, which names the directory as the user does: it is `called` so.
    """
    lock = FileLock(directory / "running", thread_local=False)
    try:
        lock.acquire(timeout=0)
    except Timeout:
        raise DirectoryBusyError(
            f"another process runs a node in {directory}", remedy=f"stop it, or choose another {called}"
        ) from None
    try:
        yield
    finally:
        lock.release()


@contextlib.contextmanager
def _told(path: Path, api: str) -> Iterator[None]:
    """Other programs of this machine find the node by the file; after a crash it names a port that does not answer."""
    path.write_text(api, encoding="ascii")
    try:
        yield
    finally:
        path.unlink(missing_ok=True)


def api_of(directory: Path) -> str:
    """Where the participant that runs in `directory` answers, for an `IpfsClient`; raises DirectoryBusyError."""
    try:
        return (directory / API_FILE).read_text(encoding="ascii")
    except FileNotFoundError:
        raise DirectoryBusyError(f"a node is just starting or ending in {directory}", remedy="try again") from None


def first_hosts(entries: Iterable[PeerAddress], state_dir: Path | None) -> list[str]:
    """The IP addresses where a node looks for others first: of its bootstrap peers, or else of its last run's peers."""
    if (own := [entry.host for entry in entries]) or state_dir is None:
        return own
    heard = [host for host, _ in left_behind(state_dir / STATE_FILE)[0]]
    return heard or [address.host for address in read_addresses(state_dir / BOOK_FILE)]


def listening(others: Iterable[str]) -> str:
    """Where to listen so that these IP addresses can answer: on this machine alone, unless one is another's."""
    hosts = [ip_address(other) for other in others]
    if all(host.is_loopback for host in hosts):
        return "[::1]:0" if hosts and all(host.version == 6 for host in hosts) else "127.0.0.1:0"
    return "[::]:0" if any(host.version == 6 for host in hosts) else "0.0.0.0:0"


def parse_listen(text: str) -> tuple[str, int]:
    """Read HOST:PORT, where HOST is an IP literal (IPv6 in brackets) and PORT may be 0; raises InvalidAddressError."""
    name, _, port = text.rpartition(":")
    try:
        host = str(ip_address(name.removeprefix("[").removesuffix("]")))
    except ValueError as error:
        raise InvalidAddressError(
            f"{text!r} is no place to listen", expected="IP:PORT such as 127.0.0.1:4001"
        ) from error
    return host, 0 if port == "0" else parse_port(port)


def _connected(node: PeerNode) -> list[ConnectedPeer]:
    return [ConnectedPeer(str(peer), address) for peer, address in node.connected()]
