"""`hydra-node config`: manage default settings."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from hydra_node.cli.console import settings
from hydra_node.cli.console.groups import Commands
from hydra_node.cli.console.output import Output

app = Commands(no_args_is_help=True, help="View and change default settings.")

NameArgument = Annotated[str, typer.Argument(help="Setting name, as listed by `config show`.")]


@app.command()
def show(output: Output) -> None:
    """List all settings with their values and sources.

    Example: hydra-node config show
    """
    saved = settings.load()
    rows = []
    for name, setting in settings.SETTINGS.items():
        value = os.environ.get(setting.variable)
        source = "default" if value is None else "file" if saved.get(name) == value else setting.variable
        rows.append((name, value or "", source, setting.description))
    output.table("settings", ("setting", "value", "from", "meaning"), rows, "")
    output.event("file", f"configuration file: {settings.config_file()}", file=str(settings.config_file()))


@app.command("set")
def set_(name: NameArgument, value: Annotated[str, typer.Argument(help="New value.")], output: Output) -> None:
    """Save a setting to the configuration file.

    Example: hydra-node config set wallet ada
    """
    saved = settings.save(name, value)
    output.event("set", f"{name} set to {saved}", setting=name, value=saved)


@app.command()
def unset(name: NameArgument, output: Output) -> None:
    """Remove a setting from the configuration file.

    Example: hydra-node config unset wallet
    """
    settings.save(name, None)
    output.event("unset", f"{name} is no longer set", setting=name)
