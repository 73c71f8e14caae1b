"""Dual-stack sockets: where the OS supports it, a socket bound to `::` serves both IPv4 and IPv6.

Such sockets use IPv4-mapped addresses (::ffff:192.0.2.1), which are converted at the socket boundary.
"""

import socket
from functools import lru_cache
from ipaddress import IPv6Address, ip_address


def is_dualstack(bound: str) -> bool:
    """Return whether a socket bound to `bound` serves both address families."""
    return bound == "::" and socket.has_dualstack_ipv6()


def can_reach(bound: str, host: str) -> bool:
    """Return whether a socket bound to `bound` can send to `host`."""
    return (":" in bound) == (":" in host) or is_dualstack(bound)


def unmap_ipv4(host: str) -> str:
    """Convert an IPv4-mapped address to IPv4, leaving other addresses unchanged."""
    if host.startswith("::ffff:"):
        return str(IPv6Address(host).ipv4_mapped)
    return host


def map_ipv4(bound: str, host: str) -> str:
    """Return `host` in the form required by a socket bound to `bound`."""
    return f"::ffff:{host}" if ":" in bound and ":" not in host else host


@lru_cache(maxsize=4096)
def is_unicast_ip(text: str) -> bool:
    """Return whether untrusted text is a canonical unicast IP literal, not a name, group or scoped address."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    return str(address) == text and "%" not in text and not (address.is_multicast or address.is_unspecified)
