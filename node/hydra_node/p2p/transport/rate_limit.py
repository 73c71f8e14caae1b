"""Defenses against flooding, Sybil attacks and UDP reflection."""

import hashlib
import secrets
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from cachetools import FIFOCache

COOKIE_SIZE = 8
COOKIE_SECONDS = 600.0
MAX_SOURCES = 4096
REQUESTS_PER_SECOND = 100.0
BURST = 400.0


@lru_cache(maxsize=8192)
def subnet_of(host: str) -> str:
    """Return the /24 (IPv4) or /48 (IPv6) prefix of a public address, or "" for a private or invalid one."""
    try:
        address: IPv4Address | IPv6Address = ip_address(host)
    except ValueError:
        return ""
    if address.is_private or address.is_loopback or address.is_link_local:
        return ""
    return address.packed[: 3 if address.version == 4 else 6].hex()


def subnet_to_evict(counts: Mapping[str, int], newcomer: str) -> str:
    """Return the subnet that must give up an entry for the subnet `newcomer`, or "" if there is none.

    This is the subnet with the highest count, provided it would still have as many entries as the newcomer's.
    """
    largest = max((name for name in counts if name), key=lambda name: counts[name], default="")
    return largest if largest and counts[largest] > counts.get(newcomer, 0) + 1 else ""


class Cookies:
    """Stateless source address validation. A cookie is a keyed hash of address and time.

    Large responses require a valid cookie, so a request with a spoofed source cannot be used for amplification.
    """

    def __init__(self) -> None:
        self._secret = secrets.token_bytes(32)

    def make(self, host: str, port: int, now: float) -> bytes:
        """Return the cookie for an address. `now` is in seconds, on the same clock as in `verify`."""
        return self._of(host, port, int(now // COOKIE_SECONDS))

    def verify(self, cookie: bytes, host: str, port: int, now: float) -> bool:
        """Return whether the cookie was issued to this address and is unexpired. Cookies last 10 to 20 minutes."""
        epoch = int(now // COOKIE_SECONDS)
        return any(secrets.compare_digest(cookie, self._of(host, port, each)) for each in (epoch, epoch - 1))

    def _of(self, host: str, port: int, epoch: int) -> bytes:
        address = f"{host} {port} {epoch}".encode()
        return hashlib.blake2b(address, key=self._secret, digest_size=COOKIE_SIZE).digest()


class PendingConnections:
    """A bounded set of unauthenticated connections.

    On overflow, the subnet with the most connections loses its oldest, so a flood evicts only itself.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._clients: dict[Hashable, tuple[str, Callable[[], object]]] = {}

    def add(self, key: Hashable, host: str, evict: Callable[[], object]) -> None:
        """Track a client from `host`. `evict` is called if the client is evicted."""
        self._clients[key] = subnet_of(host), evict
        if len(self._clients) > self._capacity:
            victim, _ = Counter(subnet for subnet, _ in self._clients.values()).most_common(1)[0]
            oldest = next(each for each, (subnet, _) in self._clients.items() if subnet == victim)
            self._clients.pop(oldest)[1]()

    def remove(self, key: Hashable) -> None:
        """Stop tracking a client that authenticated or disconnected."""
        self._clients.pop(key, None)


class RateLimit:
    """One token bucket per source subnet. Private and loopback addresses are exempt."""

    def __init__(self) -> None:
        self._buckets = FIFOCache[str, tuple[float, float]](MAX_SOURCES)

    def allow(self, host: str, now: float) -> bool:
        """Take a token for a request from `host`, returning False if none is left."""
        subnet = subnet_of(host)
        if not subnet:
            return True
        left, at = self._buckets.pop(subnet, (BURST, now))
        left = min(BURST, left + (now - at) * REQUESTS_PER_SECOND)
        admitted = left >= 1
        self._buckets[subnet] = (left - admitted, now)
        return admitted
