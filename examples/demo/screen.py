"""The progress of a demo in the terminal."""

import shutil
import sysconfig
import time
from pathlib import Path
from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from examples.demo.cluster import SPONSOR
from examples.demo.participants import PARTICIPANTS
from hydra_node.errors import printable
from hydra_node.system import terminal
from hydra_node.system.processes import python_command
from hydra_node.system.supervisor import Event

_SHOWN = ("step", "loss", "share", "accepted", "items", "campaign", "job", "round", "steps", "launch")
_ROLES = {actor.name: actor.part.value for actor in PARTICIPANTS}
_MILESTONES = {"job_created", "joined", "trained", "convicted", "restarted", "audited", "claimed"}
_STEPS_PER_LINE = 10


class Screen:
    """Progress display: one line per stage, above a live table on a terminal or between milestones elsewhere."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._started = time.monotonic()
        self._next_step = 0
        self._latest: dict[str, str] = {}
        self._live = Live(console=console, refresh_per_second=4, transient=True) if console.is_terminal else None

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def stage(self, text: str) -> None:
        """Announce what happens next."""
        self._print(text)
        self._refresh()

    def offer_dashboard(self, folder: Path) -> None:
        """Say how to watch the network whose files are in `folder`."""
        self.stage("A private chain is running. To watch it in a browser, run in another terminal:")
        # The validation curve is in the sponsor's home.
        self.stage(f"  HYDRA_HOME={folder / SPONSOR} {hydra_node_command()} dashboard --demo {folder}")

    def track(self, name: str, event: Event) -> None:
        """Show a participant's event in the live table only."""
        self._latest[name] = summarize_event(event)
        self._refresh()

    def event(self, name: str, event: Event) -> None:
        """Show a participant's event."""
        kind = event.get("event")
        summary = summarize_event(event)
        self._latest[name] = summary
        if (name, kind) == ("sponsor", "note"):
            self._print(f"{name}: {event.get('message', summary)}")
        elif self._live is not None:
            self._refresh()
        elif kind in _MILESTONES:
            self._print(f"{name}: {event.get('message', summary)}")
        elif kind == "step" and event["step"] >= self._next_step:
            self._next_step = event["step"] + _STEPS_PER_LINE
            self._print(f"{name}: {summary}")

    def _print(self, text: str) -> None:
        self._console.print(Text(f"{time.monotonic() - self._started:6.1f} s  {printable(text)}"), soft_wrap=True)

    def _refresh(self) -> None:
        if self._live is None:
            return
        table = Table("participant", "role", "latest", expand=True, box=None, pad_edge=False)
        for name, latest in self._latest.items():
            table.add_row(name, _ROLES.get(name, ""), escape(latest))
        self._live.update(Group(Text(), table))


def hydra_node_command() -> str:
    """Return how to run `hydra-node` in another terminal, whose PATH may lack this virtual environment."""
    script = shutil.which("hydra-node", path=sysconfig.get_path("scripts"))
    return script or terminal.shell_command(python_command("-m", "hydra_node"))


def summarize_event(event: Event) -> str:
    """Summarize an event, e.g. "step 63, loss 0.412, share 128"."""
    kind = str(event.get("event", "")).replace("_", " ")
    if kind == "notice":
        return printable(str(event["message"]))
    facts = {key: _short(event[key]) for key in _SHOWN if event.get(key) is not None}
    head = f"{kind} {facts.pop(kind)}" if kind in facts else kind
    return ", ".join([head, *(f"{key} {value}" for key, value in facts.items())])


def _short(value: object) -> str:
    return f"{value:.3f}" if isinstance(value, float) else str(value)[:40]
