"""A hosted network is restarted, damaged, backed up and moved, and gives phones HTTPS."""

import json
import shutil
import socket
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import requests

from hydra_node import Client, Config, HostedNetwork, HydraError
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.clock import chain_time
from hydra_node.chain.rpc.hosted_url import access_in
from hydra_node.daemon import LOG_FILE, background
from hydra_node.devnet.chains import free_port
from hydra_node.errors import NewerFormatError
from hydra_node.hosting.members import MEMBER_CREDITS
from hydra_node.session.node import WalletNode
from hydra_node.system import supervisor
from tests.support.commands import run_in
from tests.support.hosting import Hosted, documented_proxy, hosted

pytestmark = pytest.mark.slow
HYDRA = 10**18


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Hosted]:
    with hosted(tmp_path / "host") as running:
        yield running


def processes_of(host: Hosted) -> list[psutil.Process]:
    server = psutil.Process(host.network.status().pid)
    return [server, *server.children()]


def test_a_killed_host_resumes_with_its_options_its_links_and_its_clock(host: Hosted, tmp_path: Path) -> None:
    link = host.network.status().invitations[0].link
    host.network.invite(uses=1)  # for one person, so it must not be printed in place of the group's link
    ann = host.member(tmp_path / "ann", "ann")
    host.owner.transfer(5, ann.address)
    rpc = ann.session.reader.rpc
    before, stopped_at = chain_time(rpc), time.monotonic()
    family = processes_of(host)
    family[0].kill()
    assert not psutil.wait_procs(family[1:], timeout=60)[1], "the services end with their host"
    assert "hydra-node host start" in run_in(host.home, "host", "status").stderr

    started = run_in(host.home, "host", "start", password=None, timeout=400)
    assert link in started.stdout and "█" in started.stdout, started.stderr
    outage = time.monotonic() - stopped_at
    assert ann.balance().tokens_wei == (MEMBER_CREDITS + 5) * HYDRA
    assert chain_time(rpc) - before < outage - 2
    assert access_in(host.owner.config.rpc).secret.hex() not in run_in(host.home, "config", "show").stdout


def test_a_crashed_service_with_a_damaged_key_is_restarted(host: Hosted) -> None:
    _, *services = processes_of(host)
    for file in host.folder.path.glob("*/keystore/*/*"):
        file.write_text("garbage")
    for each in services:
        each.kill()
    assert supervisor.poll(lambda: host.network.status().problems, 60)
    assert supervisor.poll(lambda: not host.network.status().problems, 300), host.network.status()


def test_a_backup_moves_the_network_to_another_machine(host: Hosted, tmp_path: Path) -> None:
    ann = host.member(tmp_path / "ann", "ann")
    ann.stake(123)
    owner = host.owner.address
    file = tmp_path / "network.zip"
    host.network.backup(file)
    assert file.stat().st_mode & 0o077 == 0 and ann.balance().stake_wei["trainer"] == 123 * HYDRA
    with pytest.raises(HydraError, match="already exists"):
        host.network.backup(file)
    with hosted(tmp_path / "other") as other:
        with pytest.raises(HydraError, match="already hosts another network"):
            other.network.start(restore=file)
        assert not other.network.status().problems
    old_transfer = ann.session.signer.sender.outbox.by_nonce(0)[0].attempts[0].raw
    host.network.stop()

    with hosted(tmp_path / "moved", restore=file) as moved:
        invitation = moved.network.status().invitations[0]
        ann.join(invitation.link)
        assert ann.session.reader.token.balance_of(ann.address) == MEMBER_CREDITS * HYDRA, "the new chain has no stake"
        with pytest.raises(HydraError):
            ann.session.reader.rpc.request("eth_sendRawTransaction", f"0x{old_transfer.hex()}")
        ann.stake(5)
        assert moved.network.status().invitations[0].uses_left == invitation.uses_left
        assert moved.owner.address == owner, "the owner keeps their collections"
        assert [each.address for each in moved.network.members() if each.may_sponsor] == [owner]
        moved.owner.transfer(1, ann.address)

        # The key's file is all that a member needs.
        shutil.copytree(ann.session.keystore, tmp_path / "new" / "keystore")
        assert Client(Config(home=tmp_path / "new")).join(invitation.link).address == ann.address


def test_a_member_goes_on_after_a_move(host: Hosted, tmp_path: Path) -> None:
    ann = host.member(tmp_path / "ann", "ann")
    home = ann.config.home
    try:
        first_process = ann.volunteer.start()
        host.network.backup(tmp_path / "network.zip")
        host.network.stop()
        with pytest.raises(HydraError, match="no deadline passes while it is down"):
            Rpc(ann.config.rpc, retry_timeout=0).request("eth_blockNumber")

        with hosted(tmp_path / "moved", restore=tmp_path / "network.zip") as moved:
            ann.join(moved.network.status().invitations[0].link)
            assert background.enrolled_pid(home) not in (None, first_process)
            log = WalletNode(ann.session).folder / LOG_FILE
            assert supervisor.poll(lambda: log.read_text().count("waiting for a training job") >= 2, 120)

            second = Client(Config.load(home=home, wallet="second"))
            with pytest.raises(HydraError, match="join LINK --wallet second"):
                second.volunteer.start()
    finally:
        ann.volunteer.stop()


def test_a_network_of_a_later_release_is_refused_and_left_unchanged(host: Hosted, tmp_path: Path) -> None:
    host.network.stop()
    record = json.loads(host.folder.deployment_file.read_text()) | {"release": "9.0.0", "unknown": 1}
    host.folder.deployment_file.write_text(json.dumps(record))

    def contents() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in host.folder.path.rglob("*") if file.is_file()}

    before = contents()
    for attempt in (host.network.start, lambda: host.network.backup(tmp_path / "network.zip")):
        with pytest.raises(NewerFormatError):
            attempt()
    assert contents() == before


def test_bad_input_changes_nothing(tmp_path: Path) -> None:
    network = HostedNetwork(Client(Config(home=tmp_path / "home")))
    (tmp_path / "text.zip").write_text("no archive")
    with zipfile.ZipFile(tmp_path / "other.zip", "w") as archive:
        archive.writestr("../escaped", "")
    for name in ("missing.zip", "text.zip", "other.zip"):
        with pytest.raises(HydraError, match="a file from `host backup`"):
            network.start(restore=tmp_path / name)
    assert not list(tmp_path.rglob("escaped")) and not (tmp_path / "home" / "host").exists()

    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(HydraError, match=r"did not start.*port"):
        network.start(address="127.0.0.1", port=taken.getsockname()[1], at_boot=False)
    assert not network.stop()


def test_the_documented_proxy_gives_phones_https(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"localhost:{free_port()}"  # for which Caddy issues a certificate of its own
    with (
        hosted(tmp_path / "host", public_url=f"https://{name}") as host,
        documented_proxy(tmp_path, name, host.folder.options().page_port) as caddy,
    ):
        authority = caddy.wait_until_ready(lambda: next(tmp_path.rglob("root.crt"), None), 60)
        link = host.network.invite().page_link
        assert link.startswith(f"https://{name}/#class=")
        with requests.Session() as phone:
            phone.trust_env, phone.verify = False, str(authority)

            def opened() -> requests.Response | None:
                try:
                    return phone.get(link, headers={"Origin": f"https://{name}"})
                except requests.ConnectionError:  # the certificate is still being issued
                    return None

            caddy.wait_until_ready(opened, 60)
            assert phone.get(f"https://{name}/data/campaigns").status_code == 401
            assert phone.get(f"https://{name}/members").status_code == 403

        # `host status` calls the host through the proxy as a member would, which must first trust Caddy's authority.
        assert "got no answer from itself" in run_in(host.home, "host", "status").stdout
        monkeypatch.setenv("SSL_CERT_FILE", str(authority))
        status = run_in(host.home, "host", "status").stdout
        assert f"https://{name}" in status and "got no answer from itself" not in status
