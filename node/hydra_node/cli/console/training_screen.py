"""A trainer's terminal display: an event log above a live status table."""

from __future__ import annotations

import time
from types import TracebackType
from typing import Any, Self

from rich.console import Console
from rich.live import Live
from rich.table import Table

from hydra_node.chain.amounts import Currency
from hydra_node.cli.console.output import Output

LOG_SECONDS = 10.0  # between progress lines when there is no terminal


class TrainingScreen:
    """A status table updated on every step. In JSON mode or without a terminal, events go straight to `output`."""

    def __init__(self, output: Output, currency: Currency, console: Console | None = None) -> None:
        self._output = output
        self._currency = currency
        self._status: dict[str, Any] = {}
        self._next_line_at = 0.0
        console = console or Console()
        self._live = Live(console=console, refresh_per_second=4) if console.is_terminal and not output.as_json else None

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.stop()

    def report(self, kind: str, text: str, fields: dict[str, Any]) -> None:
        """Display a trainer event."""
        if self._live is None:
            self._output.event(kind, text, **fields)
        elif text:
            self._live.console.print(text, markup=False, soft_wrap=True)
        if kind == "joined":
            self._status = dict(fields)
        if kind == "step":
            self._status |= fields
            self._show_status()

    def _show_status(self) -> None:
        cells = status_cells(self._status, self._currency)
        last = self._status["step"] + 1 == self._status.get("steps")
        if self._live is not None:
            table = Table(*cells, box=None, pad_edge=False)
            table.add_row(*cells.values())
            self._live.update(table)
        elif not self._output.as_json and (last or time.monotonic() >= self._next_line_at):
            self._next_line_at = time.monotonic() + LOG_SECONDS
            self._output.event("status", ", ".join(f"{name} {value}" for name, value in cells.items()))


def status_cells(status: dict[str, Any], currency: Currency) -> dict[str, str]:
    """Format the status. Earnings are provisional until validators certify the steps."""
    loss = status.get("loss")
    local_steps = status.get("local_steps", 1)
    done = (status.get("step", 0) + 1) * local_steps
    total = status.get("steps", 0) * local_steps
    return {
        "step": f"{done} of {total or '?'}",
        "loss": "-" if loss is None else f"{loss:.4f}",
        "attempt": str(status.get("attempt", 1)),
        "local batch": f"{round(status.get('share', 0) / local_steps)} of {status.get('samples', 0) // local_steps}",
        "peers": str(status.get("peers", 0)),
        "samples/s": f"{status.get('samples_per_s', 0):.1f}",
        "earned (pending)": currency.format(status.get("credited", 0) * status.get("rate_wei", 0)),
    }
