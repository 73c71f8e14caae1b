"""A group's computers, each in its own home behind a router, on which a program types Hydra's commands.

It needs what `harness.homes` needs. Only the host's router offers UPnP, and one of the others defeats hole punching.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any

from huggingface_hub.constants import HF_HUB_CACHE
from sklearn.datasets import load_wine

from harness.homes import Home, Homes
from hydra_node.system import supervisor

UPLINK = 2.5e6
"""Bytes per second: 20 Mbit/s."""
ROUND_TRIP_SECONDS = 0.05
COMMAND_SECONDS = 900.0
Event = dict[str, Any]
_CHECKOUT = Path(__file__).resolve().parents[1]  # for the scripts of the benchmarks


class Computer(IntEnum):
    HOST = 0
    ANN = 1
    BOB = 2
    EVE = 3


MEMBERS = (Computer.ANN, Computer.BOB, Computer.EVE)


@dataclass(frozen=True)
class Group:
    """The computers, whose files are in `folder`, and which find published models in the Hub cache `models`."""

    folder: Path
    network: Homes
    models: Path

    def home(self, computer: Computer) -> Path:
        """Return the user's home folder, in which commands run. Hydra's own is `hydra` within it."""
        path = self.folder / computer.name.lower()
        path.mkdir(exist_ok=True)
        return path

    def spawn(self, computer: Computer, command: Sequence[str]) -> supervisor.Child:
        """Start any program on a computer."""
        home = self.home(computer)
        variables = {
            "PATH": os.defpath,
            "HOME": str(home),
            "HYDRA_HOME": str(home / "hydra"),
            "HYDRA_PASSWORD": f"the password of {computer.name}",
            # The computers share one processor, so none may give way to the others or start a thread for each core.
            "HYDRA_PRIORITY": "normal",
            "HYDRA_BUSY_LIMIT": "1",
            "HYDRA_ON_BATTERY": "yes",
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(_CHECKOUT)])),
            "HF_HUB_CACHE": str(self.models),
            "HF_HUB_OFFLINE": "1",  # no route leads out of the emulation
        }
        shell = [
            "env",
            "--ignore-environment",
            f"--chdir={home}",
            *(f"{key}={text}" for key, text in variables.items()),
        ]
        log = home / f"command-{len(list(home.glob('command-*')))}.log"
        return supervisor.start(f"the command in {log}", [*self.network.within(computer), *shell, *command], log)

    def start(self, computer: Computer, *arguments: str) -> supervisor.Child:
        """Start a command of Hydra."""
        return self.spawn(computer, [sys.executable, "-m", "hydra_node", *arguments, "--yes", "--json"])

    def run(self, computer: Computer, *arguments: str) -> dict[str, Event]:
        """Run a command, and return its last event of each kind. Raises ProcessFailedError if it fails."""
        return finish(self.start(computer, *arguments))

    def set_up(self) -> dict[str, Event]:
        """Start the host and the members' trainers, confirm them, let Ann sponsor, and return the host's events."""
        started = self.run(Computer.HOST, "host", "start", "--not-at-boot")

        def join(member: Computer) -> None:
            self.run(member, "volunteer", "start", started["invitation"]["link"], "--name", member.name.lower())

        with ThreadPoolExecutor() as pool:
            list(pool.map(join, MEMBERS))
        self.run(Computer.HOST, "host", "confirm")
        self.run(Computer.HOST, "host", "allow", Computer.ANN.name.lower())
        return started

    def start_job(self, sponsor: Computer, out: str, *options: str) -> supervisor.Child:
        """Start the command of a default job on 178 rows, which exports its model into `out` in the sponsor's home."""
        load_wine(as_frame=True).frame.astype({"target": str}).to_csv(self.home(sponsor) / "wine.csv", index=False)
        job = ("job", "create", "--model", "mlp", "--data", "wine.csv", "--label", "target", "--out", out)
        return self.start(sponsor, *job, *options)

    def power_off(self, computer: Computer) -> None:
        """Kill everything on a computer at once."""
        for number in (signal.SIGSTOP, signal.SIGKILL):  # so that no process sees another one die
            self._send_signal(computer, number)
        supervisor.poll(lambda: not self._send_signal(computer, signal.SIGKILL), COMMAND_SECONDS)

    def _send_signal(self, computer: Computer, number: int) -> list[int]:
        pids = self.network.pids(computer)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids


def finish(command: supervisor.Child, seconds: float | None = COMMAND_SECONDS) -> dict[str, Event]:
    """Wait for a command's success, and return its last event of each kind. Raises ProcessFailedError."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        command.process.wait(seconds)
    if command.process.returncode != 0:
        raise command.failure("it had succeeded")
    return {str(event["event"]): dict(event) for event in command.new_events() if "event" in event}


@contextlib.contextmanager
def group(folder: Path, models: Path = Path(HF_HUB_CACHE)) -> Iterator[Group]:
    """Yield the computers, and switch them off afterwards. Raises NamespacesUnavailableError."""
    sites = [Home(UPLINK, upnp=each is Computer.HOST, symmetric=each is Computer.EVE) for each in Computer]
    with Homes(sites, ROUND_TRIP_SECONDS) as network:
        computers = Group(folder, network, models)
        try:
            yield computers
        finally:
            for each in Computer:
                computers.power_off(each)
