"""`hydra-node config`: manage default settings."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.chain.rpc import hosted_url
from hydra_node.cli.console.output import Output
from hydra_node.session import config as settings
from hydra_node.session.config import InvalidConfigError

NameArgument = Annotated[str, typer.Argument(help="Setting name, as listed by `config show`.")]


def _check_file(path: str) -> None:
    if not Path(path).exists() or Path(path).is_dir():
        raise InvalidConfigError(f"there is no file {path}", remedy="check the path")


def _check_value(name: str, value: str) -> None:
    """Check what a setting's field cannot, because it takes a file or a library that not every command should load."""
    from hydra_node.chain.amounts import parse_max_fee
    from hydra_node.chain.deployment import Deployment
    from hydra_node.ipfs.kubo.client import check_api_address
    from hydra_node.p2p.address import PeerAddress, parse_listen

    checks: Mapping[str, Callable[[str], object]] = {
        "password_file": _check_file,
        "deployment": lambda path: Deployment.load(Path(path)),
        "bootstrap": lambda peers: [PeerAddress.parse(each) for each in peers.split()],
        "listen": parse_listen,
        "ipfs_api": check_api_address,
        "max_fee": parse_max_fee,
    }
    if name in checks:
        checks[name](value)


def show(output: Output) -> None:
    """List all settings with their values and sources.

    Example: hydra-node config show
    """
    saved = settings.saved()
    current = settings.current()
    rows = []
    for name, option in settings.SETTINGS.items():
        source = settings.variable_of(name)
        if source not in os.environ:
            source = "file" if name in saved else "default"
        rows.append((name, hosted_url.without_secret(current.get(name, "")), source, option.help))
    output.table("settings", ("setting", "value", "from", "meaning"), rows, "")
    output.event("file", f"configuration file: {settings.config_file()}", file=str(settings.config_file()))


def set_(name: NameArgument, value: Annotated[str, typer.Argument(help="New value.")], output: Output) -> None:
    """Save a setting to the configuration file.

    Example: hydra-node config set wallet ada
    """
    variable = settings.variable_of(name)
    settings.parse_setting(name, value)
    if settings.SETTINGS[name].kind is Path or (name == "moderation" and Path(value).is_dir()):
        value = str(Path(value).expanduser().absolute())  # later commands may run in any directory
    _check_value(name, value)
    settings.update({name: value})
    output.event("set", f"{name} set to {value}", setting=name, variable=variable, value=value)


def unset(name: NameArgument, output: Output) -> None:
    """Remove a setting from the configuration file.

    Example: hydra-node config unset wallet
    """
    variable = settings.variable_of(name)
    settings.update({name: None})
    output.event("unset", f"{name} is no longer set", setting=name, variable=variable)
