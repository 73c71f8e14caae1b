"""What a host tells its owner about being reachable, and how it starts after a reboot."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hydra_node.errors import InvalidOptionError
from hydra_node.hosting.folder import HostOptions
from hydra_node.hosting.reach import HostReach, Surroundings, assess
from hydra_node.p2p.address import Endpoint
from hydra_node.system import autostart

LAN, PUBLIC = "192.168.1.5", "11.0.0.2"


def reach(address: str = "auto", *, was_reached: bool = False, own_host: str = LAN, **found: object) -> HostReach:
    return assess(HostOptions(address=address), Surroundings(own_host=own_host, **found), was_reached=was_reached)


def test_a_link_has_the_routers_address_and_one_for_the_same_home() -> None:
    found = reach(mapped=Endpoint(PUBLIC, 50000))
    assert (found.addresses, found.problem) == ((f"{PUBLIC}:50000", f"{LAN}:8490"), "")
    assert reach(own_host=PUBLIC).addresses == (f"{PUBLIC}:8490",)


def test_a_host_behind_a_closed_router_says_what_to_do() -> None:
    found = reach(router_failure="no router offers UPnP")
    assert (found.addresses, found.summary) == ((f"{LAN}:8490",), "the local network only")
    assert f"no router offers UPnP. Either forward TCP port 8490 to {LAN}" in found.problem


def test_a_given_address_is_doubted_until_somebody_has_reached_it() -> None:
    name = "hydra.example.org"
    assert "cannot be resolved" in reach(name).problem
    assert "forward TCP port 8490" in reach(name, resolved=(PUBLIC,)).problem
    assert "is your public address" in reach(name, resolved=(PUBLIC,), mapped=Endpoint("11.9.9.9", 8490)).problem
    assert not reach(name, resolved=(PUBLIC,), was_reached=True).problem
    assert not reach(name, resolved=(PUBLIC,), answers=True).problem
    assert "does not answer at 10.0.0.9" in reach("10.0.0.9", resolved=("10.0.0.9",)).problem


@pytest.mark.parametrize(
    "options", [{"address": "a.org:80"}, {"address": "0.0.0.0"}, {"port": 8480}, {"public_url": "http://a.org"}]
)
def test_invalid_options_are_refused(options: dict[str, object]) -> None:
    with pytest.raises(InvalidOptionError):
        HostOptions(**options)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has systemd")
def test_systemd_gets_an_enabled_unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(autostart, "has_systemd", lambda: True)
    monkeypatch.setattr("platformdirs.user_config_path", lambda: tmp_path)
    entry = autostart.boot_entry("hydra-host")
    entry.install(["/bin/true", 'Zoë\'s "100%" $HOME'])
    unit = tmp_path / "systemd/user/default.target.wants/hydra-host.service"
    assert 'ExecStart="/bin/true" "Zoë\'s \\"100%%\\" $$HOME"\n' in unit.read_text(encoding="utf-8")
    if shutil.which("systemd-analyze"):
        subprocess.run(["systemd-analyze", "verify", unit.resolve()], check=True)
    entry.remove()
    assert not entry.exists() and not unit.is_symlink()
