"""`hydra-node config`: defaults that need not be typed each time."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from hydra_node.console import settings
from hydra_node.console.options import JsonOption
from hydra_node.console.output import Output

app = typer.Typer(no_args_is_help=True, help="Keep defaults, so that they need not be typed each time.")

NameArgument = Annotated[str, typer.Argument(help="Name of the setting; see: hydra-node config show.")]


@app.command()
def show(as_json: JsonOption = False) -> None:
    """List the settings, their values, and where each comes from.

    Example: hydra-node config show
    """
    kept = settings.stored()
    rows = []
    for name, setting in settings.SETTINGS.items():
        value = os.environ.get(setting.variable)
        source = "default" if value is None else "file" if kept.get(name) == value else setting.variable
        rows.append((name, value or "", source, setting.meaning))
    output = Output(as_json)
    output.table("settings", ("setting", "value", "from", "meaning"), rows, "")
    output.event("file", f"kept in {settings.config_file()}", file=str(settings.config_file()))


@app.command("set")
def set_(
    name: NameArgument,
    value: Annotated[str, typer.Argument(help="Its value from now on.")],
    as_json: JsonOption = False,
) -> None:
    """Keep a default for all commands.

    Example: hydra-node config set wallet ada
    """
    kept = settings.store(name, value)
    Output(as_json).event("set", f"{name} is {kept}", setting=name, value=kept)


@app.command()
def unset(name: NameArgument, as_json: JsonOption = False) -> None:
    """Forget a default.

    Example: hydra-node config unset wallet
    """
    settings.store(name, None)
    Output(as_json).event("unset", f"{name} is no longer set", setting=name)
