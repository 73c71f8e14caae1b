"""CLI entry point: `--version`, error reporting and exit status."""

from __future__ import annotations

import errno
import os
import sys
from importlib.metadata import version
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from hydra_node import allocator, logs, processes
from hydra_node.chain.wallet import password
from hydra_node.console import settings
from hydra_node.errors import HydraError

EXIT_STATUS = "Exit status: 0 success; 1 prompt declined or check failed; 2 error; 130 interrupted."
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def _print_version(wanted: bool) -> None:
    if wanted:
        sys.stdout.write(version("hydra-node") + "\n")
        raise typer.Exit


VersionOption = Annotated[
    bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
]


def _export_ipfs_api(value: str | None) -> None:
    if value is not None:
        os.environ[settings.SETTINGS["ipfs_api"].variable] = value


def _host_options(
    _ipfs_api: Annotated[
        str | None,
        typer.Option(
            "--ipfs-api",
            metavar="MULTIADDR",
            callback=_export_ipfs_api,
            expose_value=False,
            help="RPC API of a Kubo daemon to fetch from and publish to, such as /ip4/127.0.0.1/tcp/5001.",
        ),
    ] = None,
) -> None:
    """Declare the options that reach `Host.start` through the environment."""


class Program(TyperGroup):
    """A root command that adds `--ipfs-api` to every command that talks to peers, as shown by its `--bootstrap`."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        template = typer.Typer(add_completion=False)
        template.command()(_host_options)
        shared, commands = typer.main.get_command(template).params, list(self.commands.values())
        for command in commands:
            if isinstance(command, TyperGroup):
                commands.extend(command.commands.values())
            elif any(parameter.name == "bootstrap" for parameter in command.params):
                command.params.extend(shared)


def run(app: typer.Typer, program: str) -> None:
    """Run `app` with the user's settings. On a HydraError or file error, print one line to stderr and exit with 2."""
    allocator.retain_freed_memory()
    processes.protect_descendants()
    password.withhold_from_descendants()
    try:
        settings.apply()
        logs.configure(settings.log_level(), sys.stderr)
        app()
    except HydraError as error:
        sys.stderr.write(f"{program}: {error}\n")
    except OSError as error:
        if error.errno in _NO_SPACE:
            sys.stderr.write(f"{program}: {error.strerror}; free some space and try again\n")
            sys.exit(2)
        if error.filename is None:
            raise
        sys.stderr.write(f"{program}: {error.filename}: {error.strerror}; check the path, permissions and disk\n")
    else:
        return
    sys.exit(2)
