"""Every command has a valid example, and help for all its parameters."""

import gc
import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import typer.main
from typer.testing import CliRunner

from hydra_node.cli.main import app as node
from hydra_validator.cli import app as validator
from tests.support.paths import ROOT


def commands_of(group: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the path and command object of each leaf command under `group`."""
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
gc.unfreeze()  # loading a command froze all objects, including those of other tests


@pytest.mark.parametrize(("path", "command"), COMMANDS, ids=[" ".join(path) for path, _ in COMMANDS])
def test_example_parses(path: tuple[str, ...], command: Any) -> None:
    found = re.search(r"^ *Example: ([^;\n]+)", command.help or "", re.MULTILINE)
    assert found, f"{' '.join(path)} has no example"
    words = shlex.split(found[1])
    assert tuple(words[: len(path)]) == path
    command.make_context(path[-1], words[len(path) :]).close()
    with command.make_context(path[-1], [], resilient_parsing=True) as context:
        assert f"Example: {' '.join(path)}" in command.get_help(context)


def test_commands_are_discovered() -> None:
    paths = {path for path, _ in COMMANDS}
    assert {("hydra-node", "dashboard"), ("hydra-node", "data", "submit"), ("hydra-validator", "run")} <= paths


def test_every_parameter_has_help() -> None:
    assert [(*path, each.name) for path, command in COMMANDS for each in command.params if not each.help] == []


def test_some_guide_names_every_option() -> None:
    pages = (ROOT / "docs").rglob("*.md")
    named = {flag for page in pages for flag in re.findall(r"--[\w-]+", page.read_text(encoding="utf-8"))}
    options = {(*each.opts, *each.secondary_opts) for _, command in COMMANDS for each in command.params}
    assert [flags for flags in options if flags[0].startswith("--") and named.isdisjoint(flags)] == []


def test_the_main_help_describes_a_few_commands_and_names_all() -> None:
    shown = CliRunner().invoke(node, ["--help"]).stdout
    assert len(re.findall(r"^  \w[\w-]+  +[A-Z]", shown, re.MULTILINE)) == 17
    assert set(typer.main.get_group(node).commands) <= set(re.findall(r"[\w-]+", shown))


def test_the_help_of_job_create_fits_one_screen_and_leads_to_the_rest() -> None:
    shown = CliRunner().invoke(node, ["job", "create", "--help"], terminal_width=78).stdout
    assert len(shown.splitlines()) <= 24 and "--help-all" in shown
    everything = CliRunner().invoke(node, ["job", "create", "--help-all"]).stdout
    create = dict(COMMANDS)["hydra-node", "job", "create"]
    assert [each.name for each in create.params if each.opts[0] not in everything] == []


def test_whatever_reads_labels_has_the_option_that_a_missing_one_suggests() -> None:
    for path, command in COMMANDS:
        flags = {flag for parameter in command.params for flag in parameter.opts}
        keys = command.context_settings["obj"].options
        assert "--label" not in flags or "--skip-unlabeled" in flags or "skip-unlabeled" in keys, path
