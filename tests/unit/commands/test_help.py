"""Every command explains itself with an example that can be typed as it stands."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import typer.main

from hydra_node.cli import app as node
from hydra_validator.cli import app as validator


def commands_of(group: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """All commands below one that are no groups, with the words that call them."""
    below = getattr(group, "commands", None)
    if below is None:
        yield path, group
        return
    for name, command in below.items():
        yield from commands_of(command, (*path, name))


COMMANDS = [
    *commands_of(typer.main.get_command(node), ("hydra-node",)),
    *commands_of(typer.main.get_command(validator), ("hydra-validator",)),
]


@pytest.mark.parametrize(("path", "command"), COMMANDS, ids=[" ".join(path) for path, _ in COMMANDS])
def test_its_example_is_understood(path: tuple[str, ...], command: Any) -> None:
    found = re.search(r"^ *Example: ([^;\n]+)", command.help or "", re.MULTILINE)
    assert found, f"{' '.join(path)} has no example"
    words = shlex.split(found[1])
    assert tuple(words[: len(path)]) == path
    command.make_context(path[-1], words[len(path) :]).close()
    with command.make_context(path[-1], [], resilient_parsing=True) as context:
        assert f"Example: {' '.join(path)}" in command.get_help(context)


def test_the_walk_finds_the_commands() -> None:
    paths = {path for path, _ in COMMANDS}
    assert {("hydra-node", "dashboard"), ("hydra-node", "data", "submit"), ("hydra-validator", "run")} <= paths
