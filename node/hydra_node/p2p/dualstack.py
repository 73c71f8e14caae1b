"""IPv4 and IPv6 side by side: a socket bound to `::` serves both, where the system can.

The system then writes an IPv4 address as the IPv6 address ::ffff:192.0.2.1. Inside this program nobody sees those.
"""

import socket
from functools import lru_cache
from ipaddress import IPv6Address, ip_address


def serves_both(bound: str) -> bool:
    """Whether a socket bound to that address talks with peers of both families."""
    return bound == "::" and socket.has_dualstack_ipv6()


def reaches(bound: str, host: str) -> bool:
    """Whether a socket bound to `bound` can send to `host`."""
    return (":" in bound) == (":" in host) or serves_both(bound)


def plain(host: str) -> str:
    """An address as people write it, from the system's."""
    if host.startswith("::ffff:"):
        return str(IPv6Address(host).ipv4_mapped)
    return host


def mapped(bound: str, host: str) -> str:
    """An address as the system wants it for a socket bound to `bound`."""
    return f"::ffff:{host}" if ":" in bound and ":" not in host else host


@lru_cache(maxsize=4096)
def is_one_host(text: str) -> bool:
    """Whether a stranger's text is the address of one machine: no name to look up, no group."""
    try:
        address = ip_address(text)
    except ValueError:
        return False
    return str(address) == text and not (address.is_multicast or address.is_unspecified)
