"""The entry point of `hydra-node`, which finds its commands in the package `hydra_node.cli.commands`.

Every public function of a module there is a command: `start` in `host.py` is `hydra-node host start`. Importing all of
these modules would take seconds, so their source is only parsed, and a module is imported when its command runs.
"""

import ast
import importlib
from collections import UserDict
from pathlib import Path
from typing import Any, NamedTuple

import typer

from hydra_node.cli.console import entry
from hydra_node.cli.console.help import first_sentence
from hydra_node.cli.console.typer_adapter import Commands, Group
from hydra_node.system.allocator import without_garbage_collection

_MODULES = {
    "": ("dashboard", "gateway", "network", "tokens", "train", "transcribing"),
    "job": ("jobs.create", "jobs.listing", "jobs.following"),
}
"""The modules that hold the commands outside any group, and those of `job`. Any other group has one of its own name."""
_GROUPS = {
    "campaign": "Create and review data campaigns; `job` follows them.",
    "collection": "Change the sentences of a hosted collection, and reopen it.",
    "config": "View and change default settings.",
    "data": "Submit and store data.",
    "dataset": "Create and download datasets.",
    "device": "Invite phones and browsers to your gateway.",
    "devnet": "Manage a local network.",
    "host": "Host a network for a group, across the internet.",
    "people": "Manage the people who have joined your page with a phone or browser.",
    "job": "Create training jobs; follow jobs and campaigns.",
    "tx": "List transactions and cancel a pending one.",
    "volunteer": "Run a node in the background, and earn with spare time.",
    "wallet": "Manage wallets.",
}
_SECTIONS = {
    "Get started": ("host", "people", "join", "doctor"),
    "Sponsor a model or a dataset": ("job", "campaign", "dataset", "transcribe"),
    "Earn with data or compute": ("volunteer", "data", "stake-and-train", "gateway"),
    "Follow your work and pay": ("dashboard", "wallet", "balance", "claim", "leave"),
}


class _Command(NamedTuple):
    """The module and the function that implement a command, and the first sentence of its help."""

    module: str
    function: str
    summary: str


def _find_commands(group: str) -> dict[str, _Command]:
    """Return the commands of a group by name, without importing them. The group "" is the program itself."""
    commands = {}
    for module in _MODULES.get(group, [group]):
        source = (Path(__file__).with_name("commands") / f"{module.replace('.', '/')}.py").read_bytes()
        for node in ast.parse(source).body:
            if isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
                name = node.name.removesuffix("_").replace("_", "-")
                commands[name] = _Command(module, node.name, first_sentence(ast.get_docstring(node) or ""))
    return commands


class _LazyCommands(UserDict[str, Any]):
    """Maps a name to a `_Command` or to a group's help, and builds the Typer command or group when it is looked up."""

    def __getitem__(self, name: str) -> Any:
        found = self.data[name]
        if not isinstance(found, _Command):
            return _LazyGroup(name, name=name, help=found, no_args_is_help=True)
        with without_garbage_collection():  # which would only slow the import down
            module = importlib.import_module(f"hydra_node.cli.commands.{found.module}")
        single = Commands(add_completion=False, rich_markup_mode=None)
        single.command(name)(getattr(module, found.function))
        return typer.main.get_command(single)


class _LazyGroup(Group):
    """A group of commands such as "job", or the whole program if `group` is empty."""

    def __init__(self, group: str = "", **settings: Any) -> None:
        super().__init__(**settings)
        commands = _find_commands(group)
        subgroups = {} if group else _GROUPS
        self.commands = _LazyCommands(commands | subgroups)
        self.rich_markup_mode = None
        self._summaries = {name: command.summary for name, command in commands.items()} | subgroups
        self._sections = {"Commands": tuple(commands)} if group else _SECTIONS

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Describe the commands. The program's own help sorts the main ones by role, and only names the others."""
        width = max(len(name) for name in self.commands)
        for heading, names in self._sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self._summaries[name]) for name in names])
        others = set(self.commands).difference(*self._sections.values())
        if others:
            with formatter.section("More commands"):
                formatter.write_text(", ".join(sorted(others)))


app = entry.program(_LazyGroup)


@app.callback()
def root(*, version: entry.VersionOption = False) -> None:
    """Train models with untrusted peers and earn rewards for data and compute."""


def main() -> None:
    """Run `hydra-node` with the arguments of this process."""
    entry.run(app, "hydra-node")
