"""Known peer addresses and their persistence across restarts."""

import json
import logging
import os
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.errors import InvalidAddressError
from hydra_node.p2p.identity import PeerId

log = logging.getLogger(__name__)

PEERSTORE_FILE = "peers.json"
MAX_PEERS = 4096
MAX_ADDRESSES = 8


class PeerStore:
    """A bounded address book that evicts the least recently updated peers first."""

    def __init__(self) -> None:
        self._peers: OrderedDict[PeerId, tuple[PeerAddress, ...]] = OrderedDict()

    def add(self, addresses: Iterable[PeerAddress]) -> None:
        for address in addresses:
            old = self._peers.pop(address.peer_id, ())
            self._peers[address.peer_id] = (address, *(a for a in old if a != address))[:MAX_ADDRESSES]
        while len(self._peers) > MAX_PEERS:
            self._peers.popitem(last=False)

    def update(self, own: Sequence[PeerAddress]) -> None:
        """Store a peer's self-reported addresses (best first), replacing those that differ only in port."""
        for address in reversed(own):
            self.remove([old for old in self.get(address.peer_id) if old.route == address.route])
            self.add([address])

    def remove(self, addresses: Iterable[PeerAddress]) -> None:
        """Remove addresses, and any peer that has none left."""
        for address in addresses:
            left = tuple(other for other in self.get(address.peer_id) if other != address)
            if left:
                self._peers[address.peer_id] = left
            else:
                self._peers.pop(address.peer_id, None)

    def get(self, peer_id: PeerId) -> tuple[PeerAddress, ...]:
        """Return a peer's addresses, newest first."""
        return self._peers.get(peer_id, ())

    def peers(self) -> list[PeerId]:
        """Return all peers, most recently updated first."""
        return list(reversed(self._peers))

    def multiaddrs(self) -> list[str]:
        """Return all multiaddrs, ordered so that `add` rebuilds the same store."""
        return [str(address) for addresses in self._peers.values() for address in reversed(addresses)]


def read_addresses(path: Path) -> list[PeerAddress]:
    """Load saved addresses. A missing or corrupt file yields an empty list."""
    stored = read_json(path)
    return parse_addresses(stored if isinstance(stored, list) else [])


def parse_addresses(values: Iterable[object]) -> list[PeerAddress]:
    """Parse multiaddrs, skipping invalid values."""
    found: list[PeerAddress] = []
    for value in values:
        if isinstance(value, str):
            try:
                found.append(PeerAddress.parse(value))
            except InvalidAddressError:
                continue
    return found


def read_udp_addresses(values: Iterable[object]) -> list[tuple[str, int]]:
    """Parse (IP literal, port) pairs, skipping invalid values."""
    found: list[tuple[str, int]] = []
    for value in values:
        match value:
            case [str(host), int(port)] if 0 < port < 65536:
                with suppress(ValueError):
                    found.append((str(ip_address(host)), port))
    return found


def write_json(path: Path, value: object) -> None:
    """Replace a JSON file atomically. Assumes one writer, and overwrites a temporary file left by a crash."""
    temp_path = path.with_name(f".{path.name}.new")
    with temp_path.open("w", encoding="utf-8") as file:
        json.dump(value, file)
        file.flush()
        os.fsync(file.fileno())
    temp_path.replace(path)


def try_write_json(path: Path, value: object) -> bool:
    """Write a cache file. On failure, such as a full disk, log a warning and return False."""
    try:
        write_json(path, value)
    except OSError as error:
        log.warning("cannot save %s: %s", path, error)
        return False
    return True


def read_json(path: Path) -> object:
    """Read a cache file, returning None if it is missing or corrupt."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None
