"""Command output: human-readable text, or JSON Lines with `--json`.

A field's suffix gives its unit: `paid_wei` is an amount, `ready_at` a chain timestamp, `commit_seconds` a duration,
`used_bytes` a size. JSON output has the raw integers; text output has "1.5 HYDRA", a date, "60 s" or "1.2 GB".

Rich is slow to import, so it is loaded only for a table or a spinner.
"""

import contextlib
import json
import re
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Annotated, Any

import typer
from rich.filesize import decimal

from hydra_node.chain.amounts import BASE_UNITS, Currency
from hydra_node.chain.rpc.clock import format_timestamp
from hydra_node.errors import HydraError, printable
from hydra_node.events import Busy, Event, Note, Planning
from hydra_node.system.options import Flag, Options
from hydra_node.system.terminal import can_prompt

QUIET_SECONDS = 5.0
"""The seconds after which a slow stage is first mentioned if stderr is no terminal. Each further gap is twice as long.
"""
MAX_GAP_SECONDS = 300.0
_PIPE_WIDTH = 1_000
"""Table width when stdout is not a terminal, so that addresses are never wrapped."""


@dataclass
class _Stage:
    """Shows the latest `Busy` event and its duration on stderr: beside a spinner in a terminal, and otherwise in lines.

    Both come from another thread, so they go on while the command computes or waits.
    """

    message: str = ""
    _began_at: float = 0.0
    _shown: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def show(self, message: str) -> None:
        """Replace the message. An empty one ends the display."""
        if message.partition(":")[0] != self.message.partition(":")[0]:  # a new count continues the same stage
            self._began_at = time.monotonic()
        was_shown = bool(self.message)
        self.message = message
        if not message:
            self._shown.close()
        elif not was_shown and sys.stderr.isatty():
            from rich.console import Console

            self._shown.enter_context(Console(stderr=True).status(self))
        elif not was_shown:
            ended = threading.Event()
            self._shown.callback(ended.set)
            threading.Thread(target=self._remind, args=(ended,), daemon=True).start()

    def _remind(self, ended: threading.Event) -> None:
        gap = QUIET_SECONDS
        while not ended.wait(gap):
            typer.echo(str(self), err=True)
            gap = min(2 * gap, MAX_GAP_SECONDS)

    def __str__(self) -> str:
        return f"{self.message} ({timedelta(seconds=round(time.monotonic() - self._began_at))} so far)"

    def __rich__(self) -> str:
        from rich.markup import escape

        return escape(str(self))


_stage = _Stage()  # a process has one terminal


@dataclass(frozen=True)
class Output(Options):
    """Prints a command's results as text or as JSON lines, and asks the user for confirmation."""

    as_json: Annotated[bool, Flag("--json")] = False
    """Print output as JSON, one object per line."""
    yes: Annotated[bool, Flag("--yes -y")] = False
    """Skip confirmation prompts."""

    def report(self, event: Event) -> None:
        """Print an event that `Client` has reported, as a line of text or of JSON.

        A `Busy` event instead becomes a spinner on stderr or, without a terminal, a line that appears only after a
        while.
        """
        if isinstance(event, Busy):
            _stage.show(str(event))
            return
        interrupted = _stage.message
        stop_spinner()
        if isinstance(event, Note):
            typer.echo(str(event), err=self.as_json)
        elif self.as_json:
            _write_line(event.to_json())
        elif event.message:
            typer.echo(str(event))
        if isinstance(event, Note | Planning):  # a remark on the way is often followed by the longest silence
            _stage.show(interrupted)

    def event(self, kind: str, text: str = "", **fields: Any) -> None:
        """Print one result of a command: the `text` or, with `--json`, an object with `kind` and `fields`."""
        stop_spinner()
        if self.as_json:
            _write_line(json.dumps({"event": kind, **fields}, default=str))
        elif text:
            typer.echo(printable(text))

    def details(self, kind: str, fields: Mapping[str, Any], currency: Currency = BASE_UNITS) -> None:
        """Print `fields` as lines of "name: value" or, with `--json`, as one event called `kind`."""
        lines = [
            f"{format_label(name)}: {format_value(name, value, currency)}"
            for name, value in fields.items()
            if value is not None
        ]
        self.event(kind, "\n".join(lines), **fields)

    def table(
        self,
        kind: str,
        columns: Sequence[str],
        rows: Sequence[Sequence[Any]],
        empty: str,
        currency: Currency = BASE_UNITS,
    ) -> None:
        """Print `rows` as a table, or the text `empty` if there are none.

        With `--json`, print one event called `kind`, whose field `items` has an object for each row.
        """
        if self.as_json:
            self.event(kind, items=[dict(zip(columns, row, strict=True)) for row in rows])
            return
        stop_spinner()
        if not rows:
            typer.echo(empty)
            return
        from rich.console import Console
        from rich.markup import escape
        from rich.table import Table

        table = Table()
        for column in columns:
            # Wrap long cells: a truncated address is useless.
            table.add_column(format_label(column), overflow="fold")
        for row in rows:
            cells = [format_value(name, cell, currency) for name, cell in zip(columns, row, strict=True)]
            table.add_row(*(escape(printable(cell)) for cell in cells))
        Console(width=None if sys.stdout.isatty() else _PIPE_WIDTH).print(table)

    def status_fields(self, status: object) -> dict[str, Any]:
        """Convert a job's status object to a dictionary of the fields to print.

        A status says what is happening twice: `state` is one word for programs, and `phase` is a text for people. The
        result has only the key "state", which holds the word with `--json`, and otherwise the text.
        """
        fields = dict(vars(status))
        phase = fields.pop("phase")
        return fields if self.as_json else fields | {"state": phase}

    def note(self, text: str) -> None:
        """Print a line of information. In JSON mode it goes to stderr."""
        self.report(Note(text))

    def confirm(self, question: str) -> bool:
        """Ask the user a yes-or-no question, unless `--yes` was given, and return True. A refusal raises an exception.

        Raises:
            typer.Abort: The user has declined.
            HydraError: There is no answer, or the output is JSON, in which case nothing is ever asked.
        """
        stop_spinner()
        if self.yes:
            return True
        # It may quote a stranger, who must not hide the price or scroll it off the screen.
        question = printable(" ".join(question.split()))
        if self.as_json:
            raise HydraError(f"confirmation required: {question}", remedy="pass --yes to confirm")
        try:
            agreed = typer.confirm(question)
        except typer.Abort:
            raise HydraError("no answer to the confirmation prompt", remedy="pass --yes to confirm") from None
        if not agreed:
            raise typer.Abort
        return True

    def offer(self, question: str) -> bool:
        """Ask whether the user wants something optional, and return the answer.

        Only a person at a terminal can accept. With `--yes` or `--json`, or without a terminal, the answer is False.
        """
        stop_spinner()
        can_ask = not (self.yes or self.as_json) and can_prompt()
        return can_ask and typer.confirm(question)


def _write_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def format_label(name: str) -> str:
    """Turn a field's name into a heading without its unit, such as "paid" for `paid_wei`."""
    return re.sub("_(wei|at|seconds|bytes)$", "", name).replace("_", " ")


def format_value(name: str, value: Any, currency: Currency) -> str:
    """Format a field's value for people. The suffix of its `name`, such as `_wei` or `_at`, selects the unit."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return "".join(f"\n  {key}: {part}" for key, part in value.items()) or "none"
    if isinstance(value, list | tuple):
        return ", ".join(str(part) for part in value) or "none"
    units: dict[str, Any] = {"wei": currency.format, "at": format_timestamp, "bytes": decimal, "seconds": "{} s".format}
    show = units.get(name.rpartition("_")[2], str)
    return str(show(value))


def stop_spinner() -> None:
    """Remove the progress indicator of the latest `Busy` event, so that something else can be printed."""
    _stage.show("")
