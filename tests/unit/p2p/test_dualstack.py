"""IPv4 addresses on sockets that serve IPv6 too."""

import pytest

from hydra_node.p2p.address import can_reach, is_dualstack, is_unicast_ip, map_ipv4, unmap_ipv4


@pytest.mark.parametrize("host", ["192.0.2.1", "2001:db8::1", "::1"])
def test_mapped_address_round_trip(host: str) -> None:
    assert unmap_ipv4(map_ipv4("::", host)) == host
    assert map_ipv4("127.0.0.1", host) == host


def test_single_stack_socket_reaches_only_its_family() -> None:
    assert can_reach("192.0.2.1", "198.51.100.1")
    assert not can_reach("192.0.2.1", "2001:db8::1")
    assert not can_reach("2001:db8::1", "192.0.2.1")
    assert can_reach("::", "192.0.2.1") == is_dualstack("::")


def test_hostnames_and_multicast_are_rejected() -> None:
    assert is_unicast_ip("192.0.2.1")
    assert is_unicast_ip("2001:db8::1")
    for text in ("evil.example", "224.0.0.1", "ff02::1", "0.0.0.0", "::", "127.1", ""):
        assert not is_unicast_ip(text)
