"""The friends' computers. Each has its own network namespace and home folder, and only its role's installation."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from enum import StrEnum
from pathlib import Path, PureWindowsPath
from typing import NamedTuple

import psutil
from huggingface_hub.constants import HF_HUB_CACHE

from examples.demo.supervision import Participant, Supervisor
from harness.homes import Home, Homes, Public
from hydra_node.chain.wallet.keystore import WalletStore
from hydra_node.system.filesystem import private_directory, write_private
from tests.rehearsal import guide
from tests.support.paths import ROOT

INSTALLATIONS = ROOT / "build" / "rehearsal"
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
    """One without an installation runs only the rehearsal's own programs."""

    name: str
    site: Public | Home
    installation: Installation | None = None


PROVIDER = Machine("provider", Public())
SPONSOR = Machine("sponsor", Home(), Installation.SPONSOR)
VALIDATORS = tuple(Machine(f"validator-{letter}", Public(), Installation.VALIDATOR) for letter in "abcd")
VOLUNTEER = Machine("volunteer", Home(upnp=True), Installation.BASE)
WINDOWS = Machine("windows", Home(), Installation.WINDOWS)
CHEAT = Machine("cheat", Home(symmetric=True), Installation.BASE)
GATEWAY = Machine("gateway", Public(), Installation.BASE)
PHONE = Machine("phone", Home())

HONEST_TRAINERS = (VOLUNTEER, WINDOWS, GATEWAY)
CONTRIBUTORS = (VOLUNTEER, WINDOWS)
GUESTS = (*VALIDATORS, *HONEST_TRAINERS, CHEAT)
WITH_WALLETS = (SPONSOR, *GUESTS)
MACHINES = (PROVIDER, *WITH_WALLETS, PHONE)


class Friends(Supervisor):
    """Types commands on the machines. Every wait fails as soon as any command does.

    Attributes:
        variables: The guide's shell variables that are the same for everybody.
        settings: Environment variables for every machine.
        commands: Those that were started on each machine.
        keyboards: Held while a machine has a mishap, so that nobody types on it.
    """

    def __init__(self, folder: Path, network: Homes) -> None:
        super().__init__(folder / "logs")
        self.folder = folder
        self.network = network
        self.variables: dict[str, str] = {}
        self.settings: dict[str, str] = {}
        self.commands = defaultdict[Machine, list[Participant]](list)
        self.keyboards = defaultdict[Machine, asyncio.Lock](asyncio.Lock)

    def home(self, machine: Machine) -> Path:
        return private_directory(self.folder / machine.name)

    def node_folder(self, machine: Machine) -> Path:
        folder = self.home(machine) / "hydra" / "nodes" / "me"
        return next(folder.glob("network-*"), folder)  # all but the founder have joined by a link

    def address(self, machine: Machine) -> str:
        return WalletStore(self.home(machine) / "hydra" / "keystore").require("me").address

    async def start(self, machine: Machine, beginning: str, *extra: str, **variables: str) -> Participant:
        """Start the guide's command that has this `beginning`, with `extra` arguments."""
        public_ip = self.network.address(MACHINES.index(machine))
        program, *arguments = guide.command(beginning, {**self.variables, "PUBLIC_IP": public_ip, **variables})
        if machine.installation is Installation.WINDOWS:
            launcher = [str(INSTALLATIONS / "windows" / "python-base"), "-m", program.replace("-", "_")]
        else:
            launcher = [f"{INSTALLATIONS}/{machine.installation}/bin/{program}"]
        title = "-".join(beginning.split()[1:])
        return await self._start(machine, title, [*launcher, *arguments, *extra, "--json"])

    async def run(self, machine: Machine, beginning: str, *extra: str, **variables: str) -> Participant:
        """Like `start`, but wait until the command has succeeded."""
        command = await self.start(machine, beginning, *extra, **variables)
        await self.succeeds(command)
        return command

    async def start_module(self, machine: Machine, module: str, *arguments: str) -> Participant:
        """Start a program of this package. Hydra itself still comes from the machine's installation."""
        python = f"{INSTALLATIONS}/{machine.installation}/bin/python" if machine.installation else sys.executable
        words = [f"PYTHONPATH={ROOT}", python, "-m", f"{__package__}.{module}", *arguments]
        return await self._start(machine, module, words)

    async def succeeds(self, command: Participant) -> None:
        """Wait for a command's success, even if it is killed and repeated meanwhile."""
        await self.until(lambda: not command.running and command.process.returncode == 0, f"the end of {command.name}")

    def processes(self, machine: Machine) -> list[psutil.Process]:
        """Return all that runs on a machine, including sandboxes and background nodes."""
        found = []
        for pid in self.network.pids(MACHINES.index(machine)):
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

    @contextlib.contextmanager
    def unplugged(self, machine: Machine) -> Iterator[None]:
        """Drop a machine's packets within the context, so that its peers hear nothing and not even a reset."""
        nft = [*self.network.within(MACHINES.index(machine)), "nft"]
        subprocess.run([*nft, _UNPLUGGED], check=True)
        try:
            yield
        finally:
            subprocess.run([*nft, "delete table inet unplugged"], check=True)

    async def _start(self, machine: Machine, title: str, words: Sequence[str]) -> Participant:
        environment = [f"{key}={value}" for key, value in self._environment(machine).items()]
        within = self.network.within(MACHINES.index(machine))
        shell = [*within, "env", "--ignore-environment", f"--chdir={self.home(machine)}", *environment]
        async with self.keyboards[machine]:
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
        if machine is SPONSOR:  # no route leads out of the emulation
            own |= {"HF_HUB_CACHE": HF_HUB_CACHE, "HF_HUB_OFFLINE": "1"}
        # The machines share one processor, so none may give way to the others or start a thread for each core.
        shared = {
            "HYDRA_PRIORITY": "normal",
            "HYDRA_BUSY_LIMIT": "1",
            "HYDRA_ON_BATTERY": "yes",
            "OMP_NUM_THREADS": "1",
        }
        return {"PATH": os.defpath, "LANG": "C.UTF-8", "HYDRA_LOG": "info", **shared, **own, **self.settings}
