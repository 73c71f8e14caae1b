"""IPv4 addresses on sockets that serve IPv6 too."""

import pytest

from hydra_node.p2p.dualstack import is_one_host, mapped, plain, reaches, serves_both


@pytest.mark.parametrize("host", ["192.0.2.1", "2001:db8::1", "::1"])
def test_nobody_sees_how_the_system_writes_an_address(host: str) -> None:
    assert plain(mapped("::", host)) == host
    assert mapped("127.0.0.1", host) == host


def test_a_socket_of_one_family_reaches_that_one() -> None:
    assert reaches("192.0.2.1", "198.51.100.1")
    assert not reaches("192.0.2.1", "2001:db8::1")
    assert not reaches("2001:db8::1", "192.0.2.1")
    assert reaches("::", "192.0.2.1") == serves_both("::")


def test_nobody_is_sent_to_names_or_groups() -> None:
    assert is_one_host("192.0.2.1")
    assert is_one_host("2001:db8::1")
    for text in ("evil.example", "224.0.0.1", "ff02::1", "0.0.0.0", "::", "127.1", ""):
        assert not is_one_host(text)
