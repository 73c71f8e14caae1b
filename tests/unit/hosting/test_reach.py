"""What a host tells its owner about being reachable, and how it starts after a reboot."""

import re
import shutil
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509

from hydra_node.errors import InvalidOptionError
from hydra_node.gateway.server import load_certificate
from hydra_node.hosting import certificate
from hydra_node.hosting.folder import HostFolder, HostOptions
from hydra_node.hosting.reach import HostReachability, NetworkSurvey, assess, page_url
from hydra_node.p2p.address import Endpoint
from hydra_node.p2p.identity import Identity
from hydra_node.system import autostart

LAN, PUBLIC = "192.168.1.5", "11.0.0.2"


def reach(
    address: str = "auto", *, was_reached: bool = False, own_host: str = LAN, **found: object
) -> HostReachability:
    return assess(HostOptions(address=address), NetworkSurvey(own_host=own_host, **found), was_reached=was_reached)


def test_a_link_has_the_routers_address_and_one_for_the_same_home() -> None:
    found = reach(mapped=Endpoint(PUBLIC, 50000))
    assert (found.addresses, found.problem) == ((f"{PUBLIC}:50000", f"{LAN}:8490"), "")
    assert reach(own_host=PUBLIC).addresses == (f"{PUBLIC}:8490",)


def test_a_host_behind_a_closed_router_gets_advice_and_no_warning() -> None:
    found = reach(router_failure="no router offers UPnP")
    assert (found.addresses, found.summary) == ((f"{LAN}:8490",), "the local network only")
    assert not found.problem
    assert f"no router offers UPnP, forward TCP port 8490 to {LAN}" in found.advice


def test_a_given_address_is_doubted_until_somebody_has_reached_it() -> None:
    name = "hydra.example.org"
    assert "cannot be resolved" in reach(name).problem
    assert "forward TCP port 8490" in reach(name, resolved=(PUBLIC,)).problem
    assert "is your public address" in reach(name, resolved=(PUBLIC,), mapped=Endpoint("11.9.9.9", 8490)).problem
    assert not reach(name, resolved=(PUBLIC,), was_reached=True).problem
    assert not reach(name, resolved=(PUBLIC,), answers=True).problem
    assert "does not answer at 10.0.0.9" in reach("10.0.0.9", resolved=("10.0.0.9",)).problem


def test_a_host_with_a_proxy_needs_no_open_port() -> None:
    options = HostOptions(public_url="https://Class.example.org/")
    found = assess(options, NetworkSurvey(own_host=LAN, router_failure="no router offers UPnP"), was_reached=False)
    assert (found.addresses, found.problem) == ((f"{LAN}:8490",), "")
    assert options.proxy_address == "wss:class.example.org:443"


def test_the_name_of_the_page_outlasts_a_change_of_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = HostFolder(tmp_path)
    Identity.load_or_create(folder.key_file)

    def urls_at(own_host: str) -> tuple[str, str]:
        monkeypatch.setattr("hydra_node.hosting.reach.default_route_host", lambda: own_host)
        return page_url(folder), page_url(folder, by_name=False)

    by_name, by_address = urls_at(LAN)
    assert re.fullmatch(r"https://hydra-[0-9a-f]{12}\.local:8480", by_name) and by_address == f"https://{LAN}:8480"
    assert urls_at("10.0.0.7") == (by_name, "https://10.0.0.7:8480")
    assert set(urls_at(PUBLIC)) == {f"https://{PUBLIC}:8480"}, "nobody on the internet can resolve a .local name"
    folder.save_options(HostOptions(address="127.0.0.1"))
    assert set(urls_at(LAN)) == {"http://127.0.0.1:8480"}
    folder.save_options(HostOptions(public_url="https://class.example.org:443"))
    assert set(urls_at(LAN)) == {"https://class.example.org"}


def test_the_certificate_suits_iphones_and_stays_the_same_until_it_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, file = "hydra-0123456789ab.local", tmp_path / "page.pem"
    with monkeypatch.context() as patch:
        patch.setattr(certificate, "LIFETIME", timedelta(0))
        expired = certificate.ensure_certificate(file, name).read_bytes()
    made = certificate.ensure_certificate(file, name).read_bytes()
    assert expired != made == certificate.ensure_certificate(file, name).read_bytes()
    assert sys.platform == "win32" or file.stat().st_mode & 0o077 == 0

    found = x509.load_pem_x509_certificate(made)
    extensions = {type(each.value): list(each.value) for each in found.extensions}
    assert extensions[x509.SubjectAlternativeName] == [x509.DNSName(name)]
    assert extensions[x509.ExtendedKeyUsage] == [x509.oid.ExtendedKeyUsageOID.SERVER_AUTH]
    assert found.not_valid_after_utc - found.not_valid_before_utc <= timedelta(days=825)

    file.write_text("garbage")
    assert load_certificate(certificate.ensure_certificate(file, name), None)


@pytest.mark.parametrize(
    "options",
    [
        {"address": "a.org:80"},
        {"address": "0.0.0.0"},
        {"port": 8480},
        {"public_url": "http://a.org"},
        {"public_url": "https://a.org/hydra"},
    ],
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
