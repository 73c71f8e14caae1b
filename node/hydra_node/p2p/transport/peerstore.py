"""Known peer addresses and their persistence across restarts."""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from hydra_node.p2p.address import PeerAddress, is_name
from hydra_node.p2p.errors import InvalidAddressError
from hydra_node.p2p.identity import PeerId
from hydra_node.system.filesystem import write_private

log = logging.getLogger(__name__)

PEERSTORE_FILE = "peers.json"
MAX_PEERS = 4096
MAX_ADDRESSES = 8
SAVE_SECONDS = 30.0

_unsaved: set[Path] = set()  # so that a full disk is reported once, and not at every attempt


class PeerStore:
    """The known addresses of other peers. When it is full, the peers that were updated least recently are forgotten.

    Args:
        file: The JSON file from which the addresses are loaded, and to which `save` writes them, if any.
    """

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self._peers: OrderedDict[PeerId, tuple[PeerAddress, ...]] = OrderedDict()
        self.add(read_addresses(file) if file else ())

    def add(self, addresses: Iterable[PeerAddress]) -> None:
        """Remember addresses, each as the newest of its peer. Addresses with a DNS name are ignored."""
        for address in addresses:
            if is_name(address.host):  # only the user may make this node query the DNS
                continue
            old = self._peers.pop(address.peer_id, ())
            self._peers[address.peer_id] = (address, *(a for a in old if a != address))[:MAX_ADDRESSES]
        while len(self._peers) > MAX_PEERS:
            self._peers.popitem(last=False)

    def update(self, own: Sequence[PeerAddress]) -> None:
        """Remember a peer's addresses, given best first, and forget older ones that differ from them only in port."""
        for address in reversed(own):
            others = tuple(old for old in self.get(address.peer_id) if old.route != address.route)
            self._peers[address.peer_id] = others
            self.add([address])

    def get(self, peer_id: PeerId) -> tuple[PeerAddress, ...]:
        """Return a peer's addresses, newest first."""
        return self._peers.get(peer_id, ())

    def peers(self) -> list[PeerId]:
        """Return all peers, most recently updated first."""
        return list(reversed(self._peers))

    def multiaddrs(self) -> list[str]:
        """Return all multiaddrs, ordered so that `add` rebuilds the same store."""
        return [str(address) for addresses in self._peers.values() for address in reversed(addresses)]

    def save(self) -> None:
        """Write the addresses to the store's file, if it has one."""
        if self._file is not None:
            save_state(self._file, self.multiaddrs())

    async def keep_saving(self) -> None:
        """Call `save` at intervals until canceled, so that a crash loses few addresses."""
        while True:
            await asyncio.sleep(SAVE_SECONDS)
            self.save()


def read_addresses(path: Path) -> list[PeerAddress]:
    """Return the peer addresses that a `PeerStore` has saved in a file.

    A missing or corrupt file yields an empty list.
    """
    return parse_addresses(read_state(path, list[str]) or [])


def parse_addresses(texts: Iterable[str]) -> list[PeerAddress]:
    """Parse multiaddrs, skipping invalid ones."""
    found = []
    for text in texts:
        with suppress(InvalidAddressError):
            found.append(PeerAddress.parse(text))
    return found


def read_state[T](path: Path, kind: type[T]) -> T | None:
    """Read a JSON file that `save_state` has written, as a value of type `kind`.

    Return None if it is missing or corrupt.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError, ValueError, msgspec.DecodeError, RecursionError:
        return None


def save_state(path: Path, value: object) -> None:
    """Write `value` to a JSON file atomically, unless the file already holds it. A failure is only logged.

    This is for state without which a node can still run, such as the addresses of its peers.
    """
    content = msgspec.json.encode(value)
    try:
        if path.exists() and path.read_bytes() == content:
            return
        write_private(path, content)  # under a temporary name of its own, because a node's guests share their files
    except OSError as error:
        log.log(logging.DEBUG if path in _unsaved else logging.WARNING, "cannot save %s: %s", path, error)
        _unsaved.add(path)
    else:
        _unsaved.discard(path)
