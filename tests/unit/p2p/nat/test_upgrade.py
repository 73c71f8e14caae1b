"""Which hosts a relayed peer may have this node dial."""

import pytest

from hydra_node.p2p.nat.upgrade import may_dial

OWN = ["192.168.1.7", "11.0.1.2", "2a0e:1:2:2::2"]
LOCAL = ["127.0.0.1", "::1", "::ffff:7f00:1", "0.0.0.0", "169.254.169.254", "224.0.0.1", "localhost", "2a0e:1:2:2::1"]


@pytest.mark.parametrize("host", [*LOCAL, *OWN])
def test_this_machine_and_its_router_are_never_dialed(host: str) -> None:
    assert not may_dial(host, "11.0.0.2", OWN)
    assert not may_dial(host, "10.0.0.1", OWN)


@pytest.mark.parametrize("host", ["192.168.1.1", "100.64.0.1", "fd00::1"])
def test_private_hosts_are_dialed_only_within_a_private_network(host: str) -> None:
    assert may_dial(host, "10.0.0.1", OWN)
    assert not may_dial(host, "11.0.0.2", OWN)
    assert not may_dial(host, "", OWN), "a relay that is itself relayed could be anywhere"


@pytest.mark.parametrize("host", ["11.0.1.3", "2a0e:1:2:3::2"])
def test_other_homes_are_dialed(host: str) -> None:
    assert may_dial(host, "11.0.0.2", OWN)
