"""The commands of `hydra-node`. Each is imported only when it runs, so that none pays for another's libraries."""

import ast
import importlib
import re
from collections import UserDict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import typer
from typer.core import TyperGroup

from hydra_node.cli.console import entry
from hydra_node.cli.console.groups import Commands
from hydra_node.system.allocator import without_garbage_collection

CommandTable = Mapping[str, "str | Group"]
"""By command name, either `module.function` in `hydra_node.cli.commands` or further commands."""


class Group(NamedTuple):
    """A command that has subcommands."""

    summary: str
    commands: CommandTable


def _group(summary: str, module: str, *functions: str, **others: str) -> Group:
    """Return a group of commands that are named like functions of `module`, and of `others`."""
    return Group(summary, others | {name: f"{module}.{name}" for name in functions})


_JOB = _group(
    "Create and manage training jobs.",
    "job",
    "show",
    "wait",
    "export",
    "cancel",
    "leave",
    create="job_create.create",
    list="listing.list_jobs",
    verify="job_verify.verify",
)
_CAMPAIGN = _group(
    "Create and manage data campaigns.",
    "campaign",
    "create",
    "show",
    "wait",
    "cancel",
    "appeal",
    list="listing.list_campaigns",
)
_COMMANDS: CommandTable = {
    "balance": "tokens.balance",
    "campaign": _CAMPAIGN,
    "claim": "tokens.claim",
    "config": _group("View and change default settings.", "config", "show", "unset", set="config.set_"),
    "dashboard": "dashboard.dashboard",
    "data": _group(
        "Submit and store data.", "data", "submit", "status", "forget", "keep", "remove", "limit", list="data.list_"
    ),
    "dataset": _group(
        "Create and download datasets.", "dataset", "create", "show", "pull", "renew", open="dataset.open_"
    ),
    "demo": "demo.demo",
    "demo-finetune": "demo.demo_finetune",
    "deploy": "network.deploy",
    "devnet": _group("Manage a local network.", "devnet", "up", "down", "status", "fund", data="demo.sample_data"),
    "doctor": "doctor.doctor",
    "gateway": "gateway.gateway",
    "invite": "network.invite",
    "job": _JOB,
    "join": "network.join",
    "node": _group("Manage the node that serves a wallet's jobs.", "node", "start", "stop", "status"),
    "stake": "tokens.stake",
    "stake-and-train": "train.stake_and_train",
    "transfer": "tokens.transfer",
    "tx": _group("List transactions and cancel a pending one.", "tx", "cancel", list="tx.list_"),
    "unstake": "tokens.unstake",
    "wallet": Group("Manage wallets.", {"new": "wallet.new", "list": "wallet.list_", "import": "wallet.import_"}),
}
_SECTIONS = {
    "Get started": ("demo", "devnet", "join", "doctor"),
    "Sponsor a model or a dataset": ("job", "campaign", "dataset"),
    "Earn with data or compute": ("data", "stake-and-train", "gateway"),
    "Follow your work and pay": ("dashboard", "wallet", "balance", "claim", "unstake"),
}


class _LazyCommands(UserDict[str, Any]):
    """A command table that imports a command when it is looked up."""

    def __getitem__(self, name: str) -> Any:
        target = self.data[name]
        if isinstance(target, Group):
            return _LazyGroup(target.commands, name=name, help=target.summary, no_args_is_help=True)
        module_name, function = target.split(".")
        with without_garbage_collection():  # which would only slow the import down
            module = importlib.import_module(f"hydra_node.cli.commands.{module_name}")
        settings = getattr(module, "TYPER_SETTINGS", {}).get(function, {})
        single = Commands(add_completion=False, rich_markup_mode=None)
        single.command(name, **settings)(getattr(module, function))
        return typer.main.get_command(single)


def _summary(target: str | Group) -> str:
    """Return the first sentence of a command's help. It is read from the source, because importing takes seconds."""
    if isinstance(target, Group):
        return target.summary
    module, function = target.split(".")
    source = (Path(__file__).with_name("commands") / f"{module}.py").read_bytes()
    functions = {each.name: each for each in ast.parse(source).body if isinstance(each, ast.FunctionDef)}
    return re.split(r"(?<=\.)\s", ast.get_docstring(functions[function]) or "")[0]


class _LazyGroup(TyperGroup):
    """The commands of a table, by default the whole program's."""

    def __init__(self, table: CommandTable = _COMMANDS, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = _LazyCommands(table)
        self.rich_markup_mode = None
        self._table = table

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self._table)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Describe the commands. The program's own help sorts the main ones by role, and only names the others."""
        sections = _SECTIONS if self._table is _COMMANDS else {"Commands": tuple(self._table)}
        width = max(len(name) for name in self._table)
        for heading, names in sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), _summary(self._table[name])) for name in names])
        others = set(self._table).difference(*sections.values())
        if others:
            with formatter.section("More commands"):
                formatter.write_text(", ".join(sorted(others)))


app = entry.program(_LazyGroup)


@app.callback()
def root(*, version: entry.VersionOption = False) -> None:
    """Train models with untrusted peers and earn rewards for verified data and compute."""


def main() -> None:
    """Run the command line."""
    entry.run(app, "hydra-node")
