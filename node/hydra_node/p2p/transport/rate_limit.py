"""Defenses against flooding, Sybil attacks and UDP reflection."""

import hashlib
import secrets
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from cachetools import FIFOCache

COOKIE_SIZE = 8
COOKIE_SECONDS = 600.0
MAX_SOURCES = 4096
REQUESTS_PER_SECOND = 100.0
BURST = 400.0
BYTES_PER_TOKEN = 1000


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
        if admitted:
            left -= 1
        self._buckets[subnet] = (left, now)
        return admitted

    def charge(self, subnet: str, size: int) -> None:
        """Take further tokens for `size` bytes in the response to a request that was allowed."""
        if subnet in self._buckets:
            left, at = self._buckets[subnet]
            self._buckets[subnet] = (left - size / BYTES_PER_TOKEN, at)
