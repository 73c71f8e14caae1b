"""A volunteer's whole path, with the system's real login entry and, for a wallet's password, its real keyring."""

import contextlib
import json
import secrets
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

import hydra_validator
from examples.demo.cluster import with_keys
from hydra_node import Activity, Client, Config, HydraError, events
from hydra_node.daemon import background
from hydra_node.hosting.members import MEMBER_CREDITS
from hydra_node.machine import diagnostics
from hydra_node.session import config
from hydra_node.session.node import WalletNode
from hydra_node.session.registry import Rank, processes
from hydra_node.system import priority, supervisor
from tests.support.commands import PASSWORD, run_in, save
from tests.support.hosting import Hosted, hosted

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
HYDRA = 10**18


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with hosted(tmp_path_factory.mktemp("host")) as running:
        yield running


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """The owner of a devnet with a validator."""
    client = Client(Config(home=tmp_path_factory.mktemp("operator")), password=PASSWORD)
    try:
        client.devnet.up(port=0, trainers=0, user=client.create_wallet())
        yield client
    finally:
        client.volunteer.stop()
        client.devnet.down()


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The volunteer's home, whose name needs quoting."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("HYDRA_BUSY_LIMIT", "1")  # other tests keep this machine busy
    folder = tmp_path / "Zoë's $5"
    yield folder
    Client(Config(home=folder)).volunteer.stop()


@pytest.fixture
def log_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], object]]:
    """Run a private keyring, and yield a function that launches the login entry as GNOME does."""
    if not all(map(shutil.which, ("dbus-daemon", "gnome-keyring-daemon", "gio", "gdbus"))):
        pytest.skip("no keyring is installed; on Debian: sudo apt-get install -y dbus gnome-keyring libglib2.0-bin")
    address = f"unix:abstract=hydra-{secrets.token_hex(8)}"
    monkeypatch.delenv("PYTHON_KEYRING_BACKEND")
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", address)
    for variable in ("XDG_DATA_HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    log = tmp_path / "desktop.log"
    with contextlib.ExitStack() as stack:
        bus = supervisor.start("D-Bus", ["dbus-daemon", "--session", "--print-address", f"--address={address}"], log)
        stack.callback(bus.stop)
        bus.wait_until_ready(lambda: address in log.read_text(), 60)
        daemon = ["gnome-keyring-daemon", "--foreground", "--unlock", "--components=secrets"]
        stack.callback(supervisor.start("the keyring", daemon, log, secret=b"login").stop)
        subprocess.run(["gdbus", "wait", "--session", "org.freedesktop.secrets"], check=True, timeout=60)
        yield lambda: subprocess.run(["gio", "launch", *tmp_path.glob("autostart/*")], check=True, timeout=60)


def command(home: Path, *arguments: str, password: str | None = None) -> str:
    done = run_in(home, "volunteer", *arguments, password=password, timeout=400)
    assert done.returncode == 0, done.stderr
    return done.stdout


def funded_on_devnet(operator: Client, home: Path, wallet: str = "me") -> Client:
    """Have a home use the operator's devnet, and create a wallet with 1,000 tokens in it."""
    devnet = operator.session
    peers = " ".join(devnet.bootstrap())
    config.update({"rpc": devnet.endpoint(), "deployment": str(devnet.deployment_file), "bootstrap": peers}, home)
    client = Client(Config.load(home=home, wallet=wallet), password=PASSWORD)
    operator.devnet.fund(client.create_wallet(), 1000)
    return client


def reaches(client: Client, state: str, detail: str = "") -> Activity:
    def matching() -> Activity | None:
        trainers = client.volunteer.status().trainers
        return next((each for each in trainers if each.state == state and detail in each.detail), None)

    found = supervisor.poll(matching, 300)
    assert found, client.volunteer.status()
    return found


def test_from_a_link_to_pay_through_a_pause_and_a_restart(
    host: Hosted, home: Path, log_in: Callable[[], object], tmp_path: Path
) -> None:
    start = ("start", host.network.invite().link, "--yes", "--at-login")
    run_in(home, "config", "set", "cpu_limit", "0.02")  # so that the job outlasts the pause
    command(home, *start)
    client = Client(Config.load(home=home))
    host.network.confirm(client.address)
    process = psutil.Process(reaches(client, "waiting").pid)
    command(home, *start)
    assert reaches(client, "waiting").pid == process.pid

    job = ("--model=cnn", "--data", save(tmp_path / "digits.npz", 0, 400), "--steps=60", "--batch=64")
    terms = ("--min-trainers=1", "--no-early-stopping", "--reward=50", "--no-wait", "--yes")
    created = run_in(host.home, "job", "create", *with_keys(tmp_path, job, rate="0.001"), *terms, timeout=400)
    assert created.returncode == 0, created.stderr
    reaches(client, "training")
    command(home, "pause")
    assert reaches(client, "paused").jobs[1].step < 60

    process.kill()
    reaches(client, "stopped")
    log_in()
    reaches(client, "paused")
    [earning] = client.volunteer.earnings()
    assert earning.paid_wei + earning.pending_wei > 0
    command(home, "resume")
    reaches(client, "training")
    run_in(home, "config", "set", "cpu_limit", "1")
    assert supervisor.poll(lambda: not client.volunteer.status().trainers[0].jobs, 400), client.volunteer.status()
    earned = json.loads(command(home, "status", "--json").splitlines()[-1])
    assert earned["paid_wei"] == client.balance().tokens_wei - MEMBER_CREDITS // 2 * HYDRA == 60 * 64 * HYDRA // 1000
    assert earned["pending_wei"] == 0
    assert " ERROR " not in client.volunteer.status().log.read_text()


def test_the_keyring_holds_a_password_until_it_is_forgotten(
    operator: Client, home: Path, log_in: Callable[[], object], tmp_path: Path
) -> None:
    client = funded_on_devnet(operator, home)
    command(home, "start", "--yes", "--at-login", password=PASSWORD)
    process = psutil.Process(reaches(client, "waiting").pid)
    assert PASSWORD not in str([process.cmdline(), process.environ()])

    assert run_in(home, "volunteer", "stop", "--forget-password", password="a guess").returncode == 2
    assert not client.volunteer.status().starts_at_login and client.volunteer.status().pid is None
    command(home, "start")  # the keyring still has the password
    command(home, "stop", "--forget-password", password=PASSWORD)
    assert "no wallet password" in run_in(home, "volunteer", "start", password=None).stderr
    assert not [file for file in tmp_path.rglob("*") if file.is_file() and PASSWORD.encode() in file.read_bytes()]


def test_the_start_at_login_passes_to_another_wallet(
    operator: Client, home: Path, log_in: Callable[[], object]
) -> None:
    funded_on_devnet(operator, home)
    command(home, "start", "--yes", "--at-login", password=PASSWORD)
    client = funded_on_devnet(operator, home, "other")
    command(home, "start", "--wallet", "other", "--yes", password=PASSWORD)
    psutil.Process(reaches(client, "waiting").pid).kill()
    reaches(client, "stopped", "killed")
    log_in()
    assert reaches(client, "waiting").wallet == "other"

    session = client.session
    assert "other has 0 HYDRA" in diagnostics.check_balance(session.reader, "other", session.address)


def test_a_member_starts_at_login_without_a_keyring(host: Hosted, home: Path) -> None:
    Client(Config(home=home), password=PASSWORD).create_wallet()  # for a public chain, and never unlocked
    client = Client(Config(home=home))
    client.volunteer.start(host.network.invite().link)
    host.network.confirm(client.address)
    client.volunteer.start_at_login()
    psutil.Process(reaches(client, "waiting").pid).kill()
    reaches(client, "stopped", "killed")
    service = supervisor.start("the volunteer", background.command(home), home / "log")
    try:
        reaches(client, "waiting", "for a training job")
    finally:
        service.stop()


def test_from_python_without_funds_or_a_keyring(operator: Client, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HYDRA_PRIORITY")
    shortages = []

    def send_funds(event: events.Event) -> None:
        if isinstance(event, events.AwaitingFunds):
            shortages.append(event.missing_wei // HYDRA)
            operator.devnet.fund(event.address, 300)

    settings = funded_on_devnet(operator, home).config
    hesitant = Client(settings, password=PASSWORD, on_event=send_funds, confirm=lambda it: "Stake" not in it)
    with pytest.raises(HydraError, match="not confirmed: Stake 1500"):
        hesitant.volunteer.start(stake=1500)
    assert shortages == [500, 200] and hesitant.balance().stake_wei["trainer"] == 0

    client = Client(Config.load(home=home), password=PASSWORD)
    pid = client.volunteer.start(stake=200)
    assert priority.is_low(psutil.Process(pid))
    assert client.volunteer.start() == pid and client.balance().stake_wei["trainer"] == 200 * HYDRA
    with pytest.raises(HydraError, match="password_file"):
        client.volunteer.start_at_login()
    assert not client.volunteer.status().starts_at_login
    assert client.volunteer.stop() and not client.volunteer.stop()

    # A login with a password file, before the network is up.
    (home / "password").write_text(PASSWORD)
    config.update({"password_file": str(home / "password"), "rpc": "http://127.0.0.1:9", "priority": "normal"}, home)
    service = supervisor.start("the volunteer", background.command(home), home / "log")
    try:
        reaches(client, "waiting", "127.0.0.1:9")
        config.update({"rpc": client.config.rpc}, home)
        reaches(client, "waiting", "for a training job")
    finally:
        service.stop()


def test_one_daemon_changes_its_mode_and_trains_only_when_asked(operator: Client, home: Path) -> None:
    seen: list[events.Event] = []
    client = Client(replace(operator.config, wallet="modes"), password=PASSWORD, on_event=seen.append)
    operator.devnet.fund(client.create_wallet(), 500)
    volunteer, session = client.volunteer, client.session

    def is_alone(pid: int, *, trains: bool) -> bool:
        ranks = {each.rank for each in processes(WalletNode(session).folder).values()}
        status = volunteer.status()
        return status.processes == [pid] and status.unlocked and (Rank.EXCLUSIVE in ranks) == trains

    def was_warned() -> bool:
        return "loses its bond" in str(seen[-1])

    try:
        background.ensure_running(session)
        serving = volunteer.start(train=False)
        assert is_alone(serving, trains=False) and client.balance().stake_wei["trainer"] == 0
        with pytest.raises(HydraError, match="password"):
            Client(client.config, password="a guess").volunteer.start(train=False)
        assert is_alone(serving, trains=False)

        training = volunteer.start(stake=200)
        assert background.ensure_running(session).pid == training and is_alone(training, trains=True)
        Client(replace(client.config, wallet="another")).volunteer.stop()
        assert is_alone(training, trains=True)
        assert volunteer.stop() and was_warned()
        assert is_alone(background.ensure_running(session).pid, trains=False), "a command revived the trainer"

        volunteer.start()
        assert is_alone(volunteer.start(train=False), trains=False)
        unbound = Client(replace(client.config, listen="192.0.2.1:1"), password=PASSWORD, on_event=seen.append)
        with pytest.raises(HydraError, match=r"192\.0\.2\.1"):
            unbound.volunteer.start(train=False)
        assert was_warned()

        at_login = background.spawn(session, background.Mode.ENROLLED, session.password())
        assert is_alone(at_login.wait_until_ready(lambda: volunteer.status().pid, 300), trains=False)
    finally:
        volunteer.stop()
    at_login.stop()


def test_a_bootstrap_peer_needs_neither_a_wallet_nor_a_chain(home: Path) -> None:
    assert "neither reveals" in command(home, "start", "--no-train")
    status = json.loads(command(home, "status", "--json"))
    assert status["address"] and not status["unlocked"] and status["duties"] is None
    assert "serving at" in Path(status["log"]).read_text()
    command(home, "stop")
    assert "not running" in command(home, "status") and not list(home.glob("keystore/*"))


def test_stopping_the_daemon_leaves_a_validator_running(operator: Client) -> None:
    seen: list[events.Event] = []
    client = Client(replace(operator.config, wallet="vera"), password=PASSWORD, on_event=seen.append)
    operator.devnet.fund(client.create_wallet(), 900)
    with hydra_validator.run(client, stake=900) as validating:
        next(event for event in validating.watch() if event.kind == "staked")
        assert not client.volunteer.stop() and client.volunteer.status().pid
        assert any("keeps running" in each.message for each in seen)
