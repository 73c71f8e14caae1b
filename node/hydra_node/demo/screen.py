"""Terminal output of the demo: a live participant table, then the report."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Self

from rich.console import Console, Group
from rich.live import Live
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from hydra_node.chain.amounts import format_hydra, pluralize
from hydra_node.demo.participants import PARTICIPANTS
from hydra_node.devnet.supervisor import Event

_SHOWN = ("step", "loss", "share", "accepted", "items", "submission", "campaign", "job", "round", "verified", "total")


class Screen:
    """Progress display: a live table on a terminal, otherwise one line per stage."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._started = time.monotonic()
        self._stage = ""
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
        self._stage = text
        line = Text(f"{time.monotonic() - self._started:6.1f} s  {text}")
        (self._live.console if self._live is not None else self._console).print(line, soft_wrap=True)
        self._refresh()

    def event(self, name: str, event: Event) -> None:
        self._latest[name] = summarize_event(event)
        self._refresh()

    def _refresh(self) -> None:
        if self._live is None:
            return
        table = Table("participant", "role", "latest", expand=True, box=None, pad_edge=False)
        kinds = {
            role.name: ", ".join(filter(None, (role.kind, role.adversary, role.fate))) for role in PARTICIPANTS.everyone
        }
        for name, kind in kinds.items():
            if name in self._latest:
                table.add_row(name, kind, escape(self._latest[name]))
        self._live.update(Group(Text(self._stage, style="bold"), table))


def print_report(console: Console, report: dict[str, Any], path: Path) -> None:
    """Print the report as tables, ending with the checks so that failures stay on screen."""
    for title, columns in _TABLES.items():
        rows = report.get(title, {})
        if rows:
            console.print(_participant_table(title, columns, rows))
    model = report.get("model", {})
    if "test_accuracy" in model:
        console.print(
            f"test accuracy {model['test_accuracy']:.4f}, single-process baseline "
            f"{model.get('single_process_accuracy', float('nan')):.4f}, {model['steps']} steps"
        )
    checks = Table("check", "", "details", title="checks")
    for check in report["checks"]:
        mark = "[green]passed[/]" if check["passed"] else "[bold red]FAILED[/]"
        checks.add_row(escape(check["name"]), mark, escape(check["detail"]))
    console.print(checks)
    failed = sum(1 for check in report["checks"] if not check["passed"])
    verdict = "every check passed" if not failed else f"{pluralize(failed, 'check')} FAILED"
    balanced = "balanced" if report.get("books", {}).get("balanced") else "NOT balanced"
    console.print(f"{verdict}; accounts are {balanced}; {report.get('wall_s', 0):.0f} s; report: {path}")


_TABLES = {
    "contributors": ("items", "accepted", "paid_wei"),
    "validators": ("commits", "reveals", "paid_wei", "slashed_wei"),
    "trainers": ("samples_verified", "steps", "restarts", "paid_wei", "slashed_wei"),
}


def _participant_table(title: str, columns: tuple[str, ...], rows: dict[str, dict[str, Any]]) -> Table:
    table = Table("", *(column.removesuffix("_wei") for column in columns), title=title)
    for name, facts in rows.items():
        cells = [format_hydra(facts[c]) if c.endswith("_wei") else str(facts[c]) for c in columns]
        table.add_row(name, *cells)
    return table


def summarize_event(event: Event) -> str:
    """Summarize an event, e.g. "step 63, loss 0.412, share 128"."""
    kind = str(event.get("event", "")).replace("_", " ")
    facts = {key: _short(event[key]) for key in _SHOWN if event.get(key) is not None}
    head = f"{kind} {facts.pop(kind)}" if kind in facts else kind
    return ", ".join([head, *(f"{key} {value}" for key, value in facts.items())])


def _short(value: object) -> str:
    return f"{value:.3f}" if isinstance(value, float) else str(value)[:40]
