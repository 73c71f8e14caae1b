"""What keeps strangers from flooding a node, filling its table, or aiming its answers at somebody else."""

import hashlib
import secrets
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

COOKIE_SIZE = 8
COOKIE_SECONDS = 600.0
MAX_SOURCES = 4096
QUESTIONS_A_SECOND = 100.0
BURST = 400.0


@lru_cache(maxsize=8192)
def network_of(host: str) -> str:
    """Whose address it is likely to be: its /24 (IPv4) or /48 (IPv6) network. Empty for addresses of a machine or home,
    which nobody can collect, and for what is no IP literal."""
    try:
        address: IPv4Address | IPv6Address = ip_address(host)
    except ValueError:
        return ""
    if address.is_private or address.is_loopback or address.is_link_local:
        return ""
    return address.packed[: 3 if address.version == 4 else 6].hex()


def crowded_network(counts: Mapping[str, int], newcomer: str) -> str:
    """Where there is no room: the network that has to make some for one more of the newcomer's; empty if none has.

    `counts` says how much each has. It is the one with most, if it would still have as much as the newcomer's.
    """
    most = max((name for name in counts if name), key=lambda name: counts[name], default="")
    return most if most and counts[most] > counts.get(newcomer, 0) + 1 else ""


class Cookies:
    """Shows that who asks is at its address: only there could it have read the cookie that it repeats.

    A large answer goes only to who shows one, so a question with a forged source draws less than it cost. Nothing is
    kept of who asked: a cookie is a hash of address, time and a secret.
    """

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(32)

    def make(self, host: str, port: int, now: float) -> bytes:
        """The cookie of an address; `now` is in seconds of the clock that `holds` is asked with."""
        return self._of(host, port, int(now // COOKIE_SECONDS))

    def holds(self, cookie: bytes, host: str, port: int, now: float) -> bool:
        """Whether the cookie was made for this address, 10 to 20 minutes ago at most."""
        epoch = int(now // COOKIE_SECONDS)
        return any(secrets.compare_digest(cookie, self._of(host, port, each)) for each in (epoch, epoch - 1))

    def _of(self, host: str, port: int, epoch: int) -> bytes:
        place = f"{host} {port} {epoch}".encode()
        return hashlib.blake2b(place, key=self._secret, digest_size=COOKIE_SIZE).digest()


class PendingConnections:
    """Clients that have not shown who they are, `room` at most.

    For one more, the network that most of them come from loses its oldest: a flood pushes out its own.
    """

    def __init__(self, room: int) -> None:
        self._room = room
        self._guests: dict[Hashable, tuple[str, Callable[[], object]]] = {}

    def enter(self, guest: Hashable, host: str, dismiss: Callable[[], object]) -> None:
        """Take in a client from `host`; `dismiss` is called if it has to make room."""
        self._guests[guest] = network_of(host), dismiss
        if len(self._guests) > self._room:
            crowded, _ = Counter(network for network, _ in self._guests.values()).most_common(1)[0]
            oldest = next(each for each, (network, _) in self._guests.items() if network == crowded)
            self._guests.pop(oldest)[1]()

    def leave(self, guest: Hashable) -> None:
        """A client has shown who it is, or is gone."""
        self._guests.pop(guest, None)


class RateLimit:
    """A bucket of tokens for each network that asks; those of one machine or home share no limit."""

    def __init__(self) -> None:
        self._left: OrderedDict[str, tuple[float, float]] = OrderedDict()

    def admits(self, host: str, now: float) -> bool:
        """Whether one more question from `host` is to be answered."""
        network = network_of(host)
        if not network:
            return True
        left, at = self._left.pop(network, (BURST, now))
        left = min(BURST, left + (now - at) * QUESTIONS_A_SECOND)
        admitted = left >= 1
        self._left[network] = (left - admitted, now)
        while len(self._left) > MAX_SOURCES:
            self._left.popitem(last=False)
        return admitted
