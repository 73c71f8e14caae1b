"""Starts what every participant runs: a peer, a block store, and a Kubo RPC server for other programs.

"Host" has libp2p's meaning here, a running peer with its services. It is unrelated to the machine that hosts a network
for a group, which is the subject of `hydra_node.hosting`.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from filelock import FileLock, Timeout

from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.maintenance import collect_garbage, complete_pins
from hydra_node.ipfs.blockstore.online import NodeBlocks
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.server import KuboRpcServer
from hydra_node.p2p.address import PeerAddress, is_dualstack, is_loopback, parse_listen
from hydra_node.p2p.dht.service import STATE_FILE, load_state
from hydra_node.p2p.errors import DirectoryBusyError, InvalidAddressError
from hydra_node.p2p.exchange.blocks import BlockExchange
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode, PeerOptions
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.p2p.transport.peerstore import PEERSTORE_FILE, read_addresses
from hydra_node.system import filesystem

API_FILE = "api"
"""The owner-only file in the data directory that holds the Kubo RPC URL, with its password, while the node runs."""
ADDRESS_FILE = "address"
KEY_FILE = "peer.key"
MAX_SAVED_PEERS = 16  # from which a guest bootstraps


@dataclass(frozen=True, slots=True)
class Host:
    """A running IPFS node, which provides its pinned content to peers and fetches missing blocks from them.

    Every participant has one. The name is libp2p's term, and does not mean the host of a hosted network.

    Attributes:
        directory: Data directory.
        identity: The peer's key pair.
        node: Peer connections and the DHT.
        store: Local block store.
        exchange: Block exchange with other peers.
        ipfs: The store and the peers, for blocking code. From asyncio code, call it with `asyncio.to_thread`.
        address: Address that other peers can dial.
        reader: Downloads whole files from peers. Unlike a pin through `ipfs`, such a download can be canceled.
    """

    directory: Path
    identity: Identity
    node: PeerNode
    store: BlockStore
    exchange: BlockExchange
    ipfs: Blocks
    address: PeerAddress
    reader: FetchingReader

    @property
    def peer_id(self) -> PeerId:
        """The ID by which other peers know this node."""
        return self.identity.peer_id

    async def fetch(self, *cids: Cid, timeout: float | None = None) -> None:
        """Fetch blocks from peers into the store, within `timeout` seconds. Raises ContentNotFoundError."""
        await self.exchange.fetch(*cids, timeout=timeout)

    @classmethod
    @contextlib.asynccontextmanager
    async def start(
        cls,
        directory: Path,
        *,
        listen: str = "",
        bootstrap: Sequence[str] = (),
        identity: Identity | None = None,
        guest: bool = False,
        remembers_peers: bool = True,
        upload_limit: float | None = None,
        read_quota: Callable[[], int | None] = lambda: None,
        options: PeerOptions | None = None,
    ) -> AsyncIterator[Self]:
        """Run an IPFS node for the duration of an `async with` block.

        Args:
            directory: Data directory for the key, the known peers and the blocks.
            listen: `HOST:PORT`; port 0 picks a free one. The default is loopback, unless a known peer is remote.
            bootstrap: Multiaddrs of bootstrap peers, which may still be offline.
            identity: The peer key. Default: the directory's key file, which is created if necessary.
            guest: Run under a temporary peer key, and share the block store with the directory's regular node, which
                may be running in another process. A guest also bootstraps from that node and its peers, and leaves it
                to that node to announce, repair and clean the store.
            remembers_peers: If False, no peer that the directory knows is dialed, and none is saved.
            upload_limit: Total block upload rate in bytes per second, or None for unlimited.
            read_quota: Returns the block store's current quota in bytes, or None for unlimited.
            options: How the node presents itself to peers.

        Raises:
            InvalidAddressError: `listen` or a bootstrap address is malformed.
            PortUnavailableError: The listen address cannot be bound.
            IdentityFileUnusableError: The key file cannot be created or loaded.
            DirectoryBusyError: Another process is using `directory`.
            StorageError: The block store or the RPC server cannot be opened.
        """
        entries = [PeerAddress.parse(text) for text in bootstrap]
        if guest and remembers_peers:
            entries += _known_peers(directory)
        state = directory / ("guest" if guest else "peer") if remembers_peers else None
        host, port = parse_listen(listen or default_listen_address(bootstrap_hosts(entries, state)))
        if identity is None:
            identity = Identity.generate() if guest else Identity.load_or_create(directory / KEY_FILE)
        store = BlockStore(directory / "store", read_quota)

        async with contextlib.AsyncExitStack() as stack:
            # Join the network.
            if not guest:
                stack.enter_context(lock_directory(directory, label="--data-dir"))
            starting = PeerNode.start(identity, host, port, entries, state, options=options)
            node = await stack.enter_async_context(starting)
            assert node.address is not None

            # Serve the store to peers, and fetch what it lacks from them.
            exchange = BlockExchange(node, store, upload_limit)
            node.relay.uploads = exchange.uploads  # relaying counts toward the upload limit

            # Serve the store to this process's threads.
            reader = FetchingReader(store, exchange.fetch, exchange.fetch_leaves)
            ipfs = await stack.enter_async_context(NodeBlocks(store, reader))

            # The directory's own node also announces, repairs and cleans the store, and serves it to other programs.
            if not guest:
                rpc = await stack.enter_async_context(KuboRpcServer(store, exchange.fetch, exchange.fetch_leaves))
                tasks = await stack.enter_async_context(TaskOwner())
                tasks.start(exchange.provide_pins())
                tasks.start(complete_pins(store, reader))
                tasks.start(collect_garbage(store))
                stack.enter_context(_published(directory / API_FILE, rpc.api))
                stack.enter_context(_published(directory / ADDRESS_FILE, str(node.address)))
            yield cls(directory, identity, node, store, exchange, ipfs, node.address, reader)


def lock_directory(directory: Path, *, label: str) -> contextlib.AbstractContextManager[object]:
    """Lock a node's data directory, and return a context manager that unlocks it.

    Two processes that share a peer key would receive each other's traffic.

    Raises:
        DirectoryBusyError: Another process holds the lock. The remedy calls the directory `label`, such as
            "--data-dir".
    """
    try:
        return FileLock(directory / "running", thread_local=False).acquire(timeout=0)
    except Timeout:
        raise DirectoryBusyError(
            f"another process runs a node in {directory}", remedy=f"stop it, or choose another {label}"
        ) from None


@contextlib.contextmanager
def _published(path: Path, text: str) -> Iterator[None]:
    """Write an owner-only file for local clients and remove it on exit. A crash leaves a stale file."""
    filesystem.write_private(path, text.encode("ascii"))
    try:
        yield
    finally:
        filesystem.remove(path)


def _known_peers(directory: Path) -> list[PeerAddress]:
    """Return the address of the directory's node, if it runs, and those of the peers that it has saved."""
    saved = [each for each in read_addresses(directory / "peer" / PEERSTORE_FILE) if each.relay is None]
    with contextlib.suppress(FileNotFoundError, InvalidAddressError, UnicodeDecodeError):
        saved.append(PeerAddress.parse((directory / ADDRESS_FILE).read_text(encoding="ascii")))
    return saved[-MAX_SAVED_PEERS:]  # the file lists the most recent last


def bootstrap_hosts(entries: Iterable[PeerAddress], state_dir: Path | None) -> list[str]:
    """Return the IP addresses or DNS names of the peers through which a node will join the network.

    These are the bootstrap peers in `entries` or, if there are none, the peers that the last run saved in `state_dir`.
    """
    own = [entry.host for entry in entries]
    if own or state_dir is None:
        return own
    saved = [host for host, _ in load_state(state_dir / STATE_FILE)[0]]
    return saved or [address.host for address in read_addresses(state_dir / PEERSTORE_FILE)]


def default_listen_address(others: Iterable[str]) -> str:
    """Return the HOST:PORT on which to listen so that peers at the IP addresses or names in `others` can connect.

    That is loopback if all of them are on this machine, and otherwise all interfaces. The port is 0, for any free one.
    """
    hosts = list(others)
    if all(map(is_loopback, hosts)):
        return "[::1]:0" if set(hosts) == {"::1"} else "127.0.0.1:0"
    return "[::]:0" if is_dualstack("::") else "0.0.0.0:0"
