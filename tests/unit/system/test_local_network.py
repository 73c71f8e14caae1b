"""On a Mac, an error names the permission that keeps a program from the local network."""

import errno
import socket

import pytest

from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.rpc.hosted_url import HostAccess
from hydra_node.networks import membership
from hydra_node.system import autostart

SETTING = "Privacy & Security > Local Network"


@pytest.mark.parametrize(
    ("is_mac", "number", "names_setting"),
    [(True, errno.EHOSTUNREACH, True), (True, errno.ECONNREFUSED, False), (False, errno.EHOSTUNREACH, False)],
)
def test_a_member_that_cannot_reach_its_host(
    monkeypatch: pytest.MonkeyPatch, is_mac: bool, number: int, names_setting: bool
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(number, "refused by the system")

    monkeypatch.setattr(autostart, "GUARDS_LOCAL_NETWORK", is_mac)
    monkeypatch.setattr(socket, "create_connection", refuse)
    monkeypatch.setattr(membership, "is_in_own_network", lambda _: True)
    access = HostAccess(host_key=bytes(32), addresses=("127.0.0.1:1",), secret=bytes(32))
    with pytest.raises(RpcUnavailableError) as failure:
        membership._greet(access)
    assert (SETTING in str(failure.value)) is names_setting
    assert not names_setting or str(failure.value).index(SETTING) < str(failure.value).index("Wi-Fi")
