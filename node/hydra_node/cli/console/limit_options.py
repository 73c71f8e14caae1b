"""The options that limit a trainer. What they leave out comes from the settings."""

from dataclasses import dataclass
from typing import Annotated

import typer


@dataclass(frozen=True, kw_only=True)
class LimitOptions:
    """A group whose options are attributes of `Limits`."""

    threads: Annotated[int | None, typer.Option(help="CPU threads that compute.")] = None
    cpu_limit: Annotated[float | None, typer.Option(help="Maximum fraction of time spent computing.")] = None
    memory_limit: Annotated[float | None, typer.Option(help="Memory limit in MB.")] = None
    hours: Annotated[str | None, typer.Option(help="Train only during these hours, such as 22:00-07:30.")] = None
    on_battery: Annotated[
        bool | None, typer.Option("--on-battery/--not-on-battery", help="Train on battery power.")
    ] = None
    busy_limit: Annotated[
        float | None, typer.Option(help="Pause while other programs use over this fraction of the CPU; 1 for never.")
    ] = None
