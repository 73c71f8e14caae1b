"""What a person sees of a trainer: one line a happening, and below them how the training stands."""

from __future__ import annotations

from types import TracebackType
from typing import Any, Self

from rich.console import Console
from rich.live import Live
from rich.table import Table

from hydra_node.chain.amounts import format_hydra
from hydra_node.console.output import Output


class TrainingScreen:
    """On a terminal a table that changes with each step; elsewhere, and for programs, `output` alone speaks."""

    def __init__(self, output: Output, console: Console | None = None) -> None:
        self._output = output
        self._facts: dict[str, Any] = {}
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
        """Is told of everything that the trainer does."""
        if self._live is None:
            self._output.event(kind, text, **fields)
            return
        if text:
            self._live.console.print(text, markup=False, soft_wrap=True)
        if kind == "joined":
            self._facts |= {"steps": fields["steps"], "rate_wei": fields["rate_wei"]}
        if kind in {"step", "checkpoint"}:
            # A checkpoint's step is the next one, and there is none after the last.
            self._facts |= fields if kind == "step" else {**fields, "step": fields["step"] - 1}
            self._live.update(standing(self._facts))


def standing(facts: dict[str, Any]) -> Table:
    """How the training stands, in one line of figures. What is earned is paid if the audits do not contradict it."""
    loss = facts.get("loss")
    cells = {
        "step": f"{facts.get('step', 0) + 1} of {facts.get('steps', '?')}",
        "loss": "-" if loss is None else f"{loss:.4f}",
        "held out": f"{facts['held_out_accuracy']:.1%}" if "held_out_accuracy" in facts else "-",
        "share": f"{facts.get('share', 0)} of {facts.get('samples', 0)}",
        "peers": str(facts.get("peers", 0)),
        "samples/s": f"{facts.get('samples_per_s', 0):.0f}",
        "earned, before audits": format_hydra(facts.get("credited", 0) * facts.get("rate_wei", 0)),
    }
    table = Table(*cells, box=None, pad_edge=False)
    table.add_row(*cells.values())
    return table
