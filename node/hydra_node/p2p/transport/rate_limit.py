"""Defenses against flooding, Sybil attacks and UDP reflection."""

import hashlib
import secrets
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import IPv6Address, ip_address

from cachetools import FIFOCache
from cachetools.func import ttl_cache

from hydra_node.p2p.address import local_hosts

COOKIE_SIZE = 8
COOKIE_SECONDS = 600.0
MAX_SOURCES = 4096
REQUESTS_PER_SECOND = 100.0
BURST = 400.0
BYTES_PER_TOKEN = 1000
THIS_MACHINE = ("127.0.0.1", "::1")
"""The subnet names that `subnet_of` returns for loopback addresses, that is, for peers on this machine.

They are exempt from the rate limit, because tests and development networks run hundreds of peers on one machine.
"""
_LINK_PREFIX_BYTES = 8


def subnet_of(host: str) -> str:
    """Return the name of the subnet whose resource limits an IP address shares, or "" if the address is invalid.

    One party on the internet easily has a whole /24 (IPv4) or /48 (IPv6), so such a prefix counts as one. In a local
    network, that would let one machine use up the share of a whole classroom, so there each address counts by itself,
    and is its own name. An address is local if it is private, or in the same IPv6 /64 as this machine: a network with
    IPv6 gives its machines public addresses.
    """
    address, prefix, link = _parse(host)
    is_on_link = bool(link) and link in _own_links()
    return address if is_on_link else prefix or address


@lru_cache(maxsize=8192)
def _parse(host: str) -> tuple[str, str, bytes]:
    """Return an address in canonical form, its prefix if it is public, and its /64 if it is a public one of IPv6."""
    try:
        address = ip_address(host)
    except ValueError:
        return "", "", b""
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    if not address.is_global:
        return str(address), "", b""
    if address.version == 4:
        return str(address), address.packed[:3].hex(), b""
    return str(address), address.packed[:6].hex(), address.packed[:_LINK_PREFIX_BYTES]


@ttl_cache(maxsize=1, ttl=60)  # a laptop changes networks
def _own_links() -> set[bytes]:
    return {link for _, _, link in map(_parse, local_hosts("::"))}


def subnet_to_evict(counts: Mapping[str, int], newcomer: str) -> str:
    """Choose the subnet that loses an entry of a full table, so that the subnet `newcomer` can add one.

    Args:
        counts: How many entries, such as connections or records, each subnet has.
        newcomer: The subnet that wants to add an entry.

    Returns:
        The subnet with the most entries, provided that it would still have as many as the newcomer. Otherwise "".
    """
    largest = max((name for name in counts if name), key=lambda name: counts[name], default="")
    return largest if largest and counts[largest] > counts.get(newcomer, 0) + 1 else ""


class Cookies:
    """Issues and checks the tokens with which the sender of a UDP request proves that its source address is not forged.

    A cookie is a keyed hash of the address and the time, so nothing is stored. Large responses require a valid cookie,
    so a request with a spoofed source cannot be used for amplification.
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
    """Limits each subnet to 100 requests a second, after a burst of 400, with a token bucket.

    Loopback and the unknown subnet "" are exempt.
    """

    def __init__(self) -> None:
        self._buckets = FIFOCache[str, tuple[float, float]](MAX_SOURCES)

    def allow(self, subnet: str, now: float) -> bool:
        """Count a request from `subnet` at the time `now`, in seconds, and return whether the limit allows it."""
        if not subnet or subnet in THIS_MACHINE:
            return True
        left, at = self._buckets.pop(subnet, (BURST, now))
        left = min(BURST, left + (now - at) * REQUESTS_PER_SECOND)
        admitted = left >= 1
        if admitted:
            left -= 1
        self._buckets[subnet] = (left, now)
        return admitted

    def charge(self, subnet: str, size: int) -> None:
        """Count a response of `size` bytes against a subnet's rate limit, as one more request for each 1,000 bytes."""
        if subnet in self._buckets:
            left, at = self._buckets[subnet]
            self._buckets[subnet] = (left - size / BYTES_PER_TOKEN, at)
