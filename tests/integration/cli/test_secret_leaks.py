"""Private keys, passwords, recovery phrases and RPC API keys never leak to output, files or process arguments."""

import json
import os
import pty
import select
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet import network_file
from tests.support.commands import run_in

pytestmark = pytest.mark.slow

KEY = "5e1f" * 16
PASSWORD = "swordfish between two mirrors"
WRONG = "swordfish between three mirrors"
PHRASE = "legal winner thank year wave sausage worth useful legal winner thank yellow"
ACCESS = "4cc355b7e9d04f1a"
FORMS = {
    "key": (KEY, KEY.upper(), str(int(KEY, 16)), repr(bytes.fromhex(KEY))[2:-1]),
    "password": (PASSWORD, WRONG, "swordfish"),
    "phrase": (PHRASE, "sausage worth"),
    "access key": (ACCESS,),
}
DEBUGGING = "import logging; logging.basicConfig(level=logging.DEBUG); from hydra_node.cli.main import main; main()"


@pytest.fixture(scope="module")
def secrets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory of secret files outside HYDRA_HOME."""
    folder = tmp_path_factory.mktemp("kept")
    for name, text in {"key": KEY, "password": PASSWORD, "wrong": WRONG, "phrase": PHRASE}.items():
        (folder / name).write_text(text + "\n")
    return folder


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory, secrets: Path) -> Iterator[Path]:
    """HYDRA_HOME with a running devnet and two funded wallets, of which "me" is imported."""
    folder = tmp_path_factory.mktemp("home")
    secret = ("--password-file", str(secrets / "password"))
    try:
        up = run_in(folder, "devnet", "up", "--bare", "--port", "0", password=None)
        assert up.returncode == 0, up.stderr
        for name, how in {"me": ("import", "--key-file", str(secrets / "key")), "other": ("new",)}.items():
            made = run_in(folder, "wallet", *how, name, *secret, password=None)
            assert made.returncode == 0, made.stderr
            assert run_in(folder, "devnet", "fund", name, password=None).returncode == 0
        yield folder
    finally:
        run_in(folder, "devnet", "down", password=None)


def find_secrets(text: str, *kinds: str) -> list[str]:
    """Return the kinds of secrets found in `text`."""
    return [kind for kind in kinds or FORMS if any(form in text for form in FORMS[kind])]


def everything_printed(home: Path, secrets: Path) -> str:
    """Return the output of successful and failing commands that use RPC URLs with an API key."""
    known = network_file.read(home / "devnet")
    assert known is not None
    good = ("--rpc", f"http://127.0.0.1:1/v3/{ACCESS},{known.rpc}/?key={ACCESS}")
    secret, wrong = ("--password-file", str(secrets / "password")), ("--password-file", str(secrets / "wrong"))
    runs = {
        ("wallet", "list"): 0,
        ("balance", *good): 0,
        ("stake", "1 HYDRA", "--yes", *good, *secret): 0,
        ("stake", "1 HYDRA", "--yes", "--wallet", "other", *good, *secret): 0,
        ("tx", "list", "--json", *good): 0,
        ("stake", "1 HYDRA", "--yes", *good, *wrong): 2,
        ("unstake", "999999 HYDRA", *good, *secret): 2,
        ("balance", "--rpc", f"http://127.0.0.1:1/v3/{ACCESS}"): 2,
        ("balance", "--rpc", f"{known.rpc}/v3/{ACCESS}"): 2,
        ("balance", "--rpc", f"ftp://me:{ACCESS}@localhost"): 2,
        ("wallet", "import", "x", "--key-file", str(secrets / "phrase"), *secret): 2,
        ("wallet", "import", "me", "--key-file", str(secrets / "key"), *secret): 2,
    }
    printed = []
    for arguments, status in runs.items():
        done = run_in(home, *arguments, password=None)
        assert done.returncode == status, (arguments, done.stdout, done.stderr)
        printed.append(f"{arguments}\n{done.stdout}{done.stderr}".replace(str(arguments), arguments[0]))
    return "".join(printed)


def test_no_secret_is_printed_or_left_in_a_file(home: Path, secrets: Path) -> None:
    assert find_secrets(everything_printed(home, secrets)) == []
    files = [path for path in home.rglob("*") if path.is_file()]
    assert any(path.suffix == ".sqlite" for path in files), "the outbox is among what is searched"
    leaks = {path: kinds for path in files if (kinds := find_secrets(path.read_bytes().decode("latin-1")))}
    assert leaks == {}
    raw = bytes.fromhex(KEY)
    assert [path for path in files if raw in path.read_bytes()] == []


def test_no_secret_is_logged_at_debug_level(home: Path, secrets: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", DEBUGGING, "stake", "1 HYDRA", "--yes", "--password-file", str(secrets / "password")],
        env={**os.environ, "HYDRA_HOME": str(home), "HYDRA_WALLET": "me"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "DEBUG" in done.stderr
    assert find_secrets(done.stdout + done.stderr, "key", "password", "phrase") == []


def test_no_secret_is_in_a_command_line(home: Path, secrets: Path) -> None:
    """Other users of the machine see every process's command line."""
    environment = {**os.environ, "HYDRA_HOME": str(home), "HYDRA_PASSWORD": PASSWORD}
    serve = [
        sys.executable,
        "-m",
        "hydra_node",
        "volunteer",
        "start",
        "--no-train",
        "--foreground",
        "--listen",
        "127.0.0.1:0",
        "--json",
    ]
    with subprocess.Popen(serve, env=environment, stdout=subprocess.PIPE, text=True) as serving:
        try:
            assert serving.stdout is not None
            assert json.loads(serving.stdout.readline())
            ours = [process for process in psutil.process_iter() if home_of(process) == str(home)]
            assert len(ours) >= 2, "the served peer and the devnet"
            assert [line for process in ours if find_secrets(line := " ".join(process.cmdline()))] == []
        finally:
            serving.terminate()


def home_of(process: psutil.Process) -> str | None:
    try:
        return process.environ().get("HYDRA_HOME")
    except psutil.Error:
        return None


def test_prompt_input_is_not_echoed(tmp_path: Path) -> None:
    terminal, side = pty.openpty()
    typed = {"key": KEY, "password": PASSWORD, "Confirm": PASSWORD}
    command = [sys.executable, "-m", "hydra_node", "wallet", "import", "me"]
    environment = {**os.environ, "HYDRA_HOME": str(tmp_path)}
    environment.pop("HYDRA_PASSWORD_FILE", None)
    environment.pop("HYDRA_PASSWORD", None)
    with subprocess.Popen(
        command, env=environment, stdin=side, stdout=side, stderr=side, start_new_session=True
    ) as asking:
        try:
            printed = ""
            for word, answer in typed.items():
                printed += read_until(terminal, word)
                wait_for_echo_off(terminal)
                os.write(terminal, f"{answer}\n".encode())
            printed += read_until(terminal, Wallet.from_key(KEY).address)
            assert asking.wait(30) == 0
        finally:
            asking.kill()
            os.close(terminal)
            os.close(side)
    assert find_secrets(printed) == []


def read_until(terminal: int, word: str) -> str:
    """Read the terminal until `word` appears. Fail after 60 s without output."""
    printed = ""
    while word not in printed:
        ready, _, _ = select.select([terminal], [], [], 60)
        assert ready, f"{word!r} is not in {printed!r}"
        printed += os.read(terminal, 4096).decode()
    return printed


def wait_for_echo_off(terminal: int) -> None:
    """Wait until the program disables echo, because earlier input is discarded."""
    until = time.monotonic() + 60
    while termios.tcgetattr(terminal)[3] & termios.ECHO:
        assert time.monotonic() < until, "the echo stays on"
        time.sleep(0.005)
