"""The friends' computers. Each has its own network namespace and home folder, and only its role's installation."""

import asyncio
import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import timedelta
from enum import StrEnum
from pathlib import Path, PureWindowsPath
from typing import NamedTuple

import psutil
from huggingface_hub.constants import HF_HUB_CACHE

from examples.demo.supervision import Participant, Supervisor
from harness.homes import Guest, Home, Homes, Public
from hydra_node import Client, Config
from hydra_node.session.session import Session
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.supervisor import Event
from tests.support.paths import ROOT

INSTALLATIONS = ROOT / "build" / "rehearsal"
LOG_CHECK_SECONDS = 15
_UNPLUGGED = """table inet unplugged {
  chain input { type filter hook input priority 0; iifname net0 drop; }
  chain output { type filter hook output priority 0; oifname net0 drop; }
}"""


class Installation(StrEnum):
    """The environments into which the Makefile installs the wheel."""

    BASE = "base"
    SPONSOR = "sponsor"
    VALIDATOR = "validator"
    WINDOWS = "windows"


class Machine(NamedTuple):
    """A computer or a phone.

    Attributes:
        name: The name of its home folder and its logs.
        site: How it is connected.
        installation: What it has at first. Without one, it runs only the rehearsal's own programs.
        keeps_address: Whether its router has the same address after it was offline.
    """

    name: str
    site: Public | Home | Guest
    installation: Installation | None = None
    keeps_address: bool = False


OBSERVER = Machine("observer", Public())
"""Runs the test itself, and any public chain."""
SPONSOR = Machine("sponsor", Home(), Installation.SPONSOR)
VOLUNTEER = Machine("volunteer", Home(upnp=True), Installation.BASE)
WINDOWS = Machine("windows", Home(), Installation.WINDOWS)
CHEAT = Machine("cheat", Home(symmetric=True), Installation.BASE)
CONTRIBUTORS = (VOLUNTEER, WINDOWS)


class Friends(Supervisor):
    """Types commands on the machines. Every wait fails as soon as any command does.

    Attributes:
        machines: The hosts of `network`, in its order.
        installations: What each machine has now.
        settings: Environment variables for every machine.
        commands: The commands that were started on each machine.
        keyboard: Held while a machine is away, so that nobody types a command.
    """

    def __init__(self, folder: Path, network: Homes, machines: Sequence[Machine]) -> None:
        super().__init__(folder / "logs")
        self.folder = folder
        self.network = network
        self.machines = machines
        self.installations = {machine: machine.installation for machine in machines}
        self.settings: dict[str, str] = {}
        self.commands = defaultdict[Machine, list[Participant]](list)
        self.keyboard = asyncio.Lock()
        self._started = time.monotonic()

    def say(self, text: str) -> None:
        print(f"{timedelta(seconds=round(time.monotonic() - self._started))} {text}", flush=True)

    def home(self, machine: Machine) -> Path:
        return private_directory(self.folder / machine.name)

    def public_ip(self, machine: Machine) -> str:
        return self.network.address(self.machines.index(machine))

    def session(self, machine: Machine) -> Session:
        return Client(Config.load(home=self.home(machine) / "hydra", wallet="me")).session

    def address(self, machine: Machine) -> str:
        if machine.installation is Installation.WINDOWS:
            # Wine creates files that all users can read, and Hydra on Linux refuses such a key.
            for key in self.home(machine).glob("hydra/keystore/*/*.key"):
                key.chmod(0o600)
        return self.session(machine).address

    async def start(self, machine: Machine, line: str, *extra: str) -> Participant:
        """Start a command line of Hydra with `extra` arguments, and agree to whatever it asks."""
        program, *arguments = shlex.split(line)
        installation = self.installations[machine]
        if installation is Installation.WINDOWS:
            launcher = [str(INSTALLATIONS / "windows" / "python-base"), "-m", program.replace("-", "_")]
        else:
            launcher = [f"{INSTALLATIONS}/{installation}/bin/{program}"]
        title = "-".join([arguments[0], *filter(str.isalpha, arguments[1:2])])
        return await self.start_program(machine, title, [*launcher, *arguments, *extra, "--yes", "--json"])

    async def run(self, machine: Machine, line: str, *extra: str) -> dict[str, Event]:
        """Like `start`, but wait until the command has succeeded, and return its last event of each kind."""
        command = await self.start(machine, line, *extra)
        await self.succeeds(command)
        return {event["event"]: event for event in command.events if "event" in event}

    async def is_refused(self, machine: Machine, line: str, reason: str) -> None:
        """Assert that a command line fails, and gives this `reason`."""
        command = await self.start(machine, line)
        self.may_fail.add(command.name)
        await self.exits(command.name)
        assert has_failed_with(command, reason), f"expected {reason!r}; see {command.log}"

    async def start_module(self, machine: Machine, module: str, *arguments: str) -> Participant:
        """Start a program of this package. Hydra itself still comes from the machine's installation."""
        installation = self.installations[machine]
        python = f"{INSTALLATIONS}/{installation}/bin/python" if installation else sys.executable
        words = [f"PYTHONPATH={ROOT}", python, "-m", f"{__package__}.{module}", *arguments]
        return await self.start_program(machine, module, words)

    async def watch_logs(self) -> None:
        """Fail soon after any process, even one in the background, has logged a traceback."""
        while True:
            await asyncio.sleep(LOG_CHECK_SECONDS)
            await asyncio.to_thread(self.check_logs)

    def check_logs(self) -> None:
        # Unlike a glob, a walk survives folders that vanish.
        for parent, _, names in os.walk(self.folder):
            for log in (Path(parent, name) for name in names if name.endswith(".log")):
                with contextlib.suppress(FileNotFoundError):
                    assert b"Traceback" not in log.read_bytes(), f"{log} has a traceback"

    async def succeeds(self, command: Participant) -> None:
        """Wait for a command's success, even if it is killed and repeated meanwhile."""
        await self.until(lambda: not command.running and command.process.returncode == 0, f"the end of {command.name}")

    def processes(self, machine: Machine) -> list[psutil.Process]:
        """Return all that runs on a machine, including sandboxes and background nodes."""
        found = []
        for pid in self.network.pids(self.machines.index(machine)):
            with contextlib.suppress(psutil.NoSuchProcess):
                found.append(psutil.Process(pid))
        return found

    def send_signal(self, machine: Machine, number: int) -> None:
        for process in self.processes(machine):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def power_off(self, machine: Machine) -> list[Participant]:
        """Kill everything on a machine, and return the commands that were running."""
        interrupted = [command for command in self.commands[machine] if command.running]
        self.may_fail.update(command.name for command in interrupted)
        self.send_signal(machine, signal.SIGSTOP)  # so that no process sees another one die
        while self.processes(machine):
            self.send_signal(machine, signal.SIGKILL)
        return interrupted

    def power_off_all(self) -> None:
        for machine in self.commands:
            self.power_off(machine)

    @contextlib.contextmanager
    def unplugged(self, machine: Machine) -> Iterator[None]:
        """Drop a machine's packets within the context, so that its peers hear nothing and not even a reset."""
        nft = [*self.network.within(self.machines.index(machine)), "nft"]
        subprocess.run([*nft, _UNPLUGGED], check=True)
        try:
            yield
        finally:
            subprocess.run([*nft, "delete table inet unplugged"], check=True)

    async def start_program(self, machine: Machine, title: str, words: Sequence[str]) -> Participant:
        environment = [f"{key}={value}" for key, value in self._environment(machine).items()]
        within = self.network.within(self.machines.index(machine))
        shell = [*within, "env", "--ignore-environment", f"--chdir={self.home(machine)}", *environment]
        async with self.keyboard:
            name = f"{machine.name}.{len(self.commands[machine]):02}-{title}"
            command = await self.launch(name, [*shell, *words])
            self.commands[machine].append(command)
        return command

    def _environment(self, machine: Machine) -> dict[str, str]:
        home = self.home(machine)
        if not (home / "password").exists():
            write_private(home / "password", f"password of {machine.name}".encode())
        as_seen = PureWindowsPath("Z:", home) if machine.installation is Installation.WINDOWS else home
        own = {
            "HOME": str(home),
            "HYDRA_HOME": str(as_seen / "hydra"),
            "HYDRA_PASSWORD_FILE": str(as_seen / "password"),
        }
        if machine.installation:  # Chromium needs a short path for its socket
            own["TMPDIR"] = str(private_directory(home / "tmp"))
        if machine.installation in (Installation.SPONSOR, Installation.VALIDATOR):
            # No route leads out of the emulation.
            own |= {"HF_HUB_CACHE": HF_HUB_CACHE, "HF_HUB_OFFLINE": "1"}
        # The machines share one processor, so none may give way to the others or start a thread for each core.
        shared = {
            "HYDRA_PRIORITY": "normal",
            "HYDRA_BUSY_LIMIT": "1",
            "HYDRA_ON_BATTERY": "yes",
            "OMP_NUM_THREADS": "1",
        }
        return {"PATH": os.defpath, "LANG": "C.UTF-8", "HYDRA_LOG": "info", **shared, **own, **self.settings}


@contextlib.contextmanager
def connected(folder: Path, machines: Sequence[Machine], round_trip_seconds: float = 0.0) -> Iterator[Friends]:
    """Connect the machines, whose files are in `folder`, and run this thread on the OBSERVER within the context."""
    machines = (*machines, OBSERVER)
    with (
        Homes([machine.site for machine in machines], round_trip_seconds) as network,
        network.joined(machines.index(OBSERVER)),
    ):
        yield Friends(folder, network, machines)


def has_failed_with(command: Participant, reason: str) -> bool:
    outputs = (command.log, command.log.with_suffix(".out"))
    return bool(command.process.returncode) and any(reason.encode() in file.read_bytes() for file in outputs)
