"""The commands of `hydra-node`. Each is imported only when it runs, so that none pays for another's libraries."""

import ast
import importlib
from collections import UserDict
from pathlib import Path
from typing import Any

import typer

from hydra_node.cli.console import entry
from hydra_node.cli.console.groups import Commands, Group
from hydra_node.cli.console.help import first_sentence
from hydra_node.system.allocator import without_garbage_collection

_COMMANDS = {
    "balance": "tokens.balance",
    "campaign appeal": "campaign.appeal",
    "campaign create": "campaign.create",
    "campaign invite": "campaign.invite",
    "campaign review": "campaign.review",
    "claim": "tokens.claim",
    "config set": "config.set_",
    "config show": "config.show",
    "config unset": "config.unset",
    "dashboard": "dashboard.dashboard",
    "data forget": "data.forget",
    "data list": "data.list_",
    "data remove": "data.remove",
    "data status": "data.status",
    "data submit": "data.submit",
    "dataset create": "dataset.create",
    "dataset pull": "dataset.pull",
    "deploy": "network.deploy",
    "device invite": "gateway.invite",
    "device list": "gateway.list_",
    "device revoke": "gateway.revoke",
    "devnet down": "devnet.down",
    "devnet fund": "devnet.fund",
    "devnet up": "devnet.up",
    "doctor": "network.doctor",
    "gateway": "gateway.gateway",
    "host allow": "host.allow",
    "host backup": "host.backup",
    "host grant": "host.grant",
    "host invite": "host.invite",
    "host remove": "host.remove",
    "host start": "host.start",
    "host status": "host.status",
    "host stop": "host.stop",
    "people confirm": "people.confirm",
    "people link": "people.link",
    "people list": "people.list_",
    "people remove": "people.remove",
    "invite": "network.invite",
    "job cancel": "job.cancel",
    "job create": "job_create.create",
    "job evaluate": "job.evaluate",
    "job export": "job.export",
    "job list": "listing.list_jobs",
    "job show": "job.show",
    "job verify": "job.verify",
    "job wait": "job.wait",
    "join": "network.join",
    "leave": "network.leave",
    "stake": "tokens.stake",
    "stake-and-train": "train.stake_and_train",
    "transfer": "tokens.transfer",
    "tx cancel": "tx.cancel",
    "tx list": "tx.list_",
    "unstake": "tokens.unstake",
    "volunteer pause": "volunteer.pause",
    "volunteer resume": "volunteer.resume",
    "volunteer start": "volunteer.start",
    "volunteer status": "volunteer.status",
    "volunteer stop": "volunteer.stop",
    "wallet import": "wallet.import_",
    "wallet list": "wallet.list_",
    "wallet new": "wallet.new",
}
"""The module and function in `hydra_node.cli.commands` behind each command."""
_GROUPS = {
    "campaign": "Create and review data campaigns; `job` follows them.",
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
    "Sponsor a model or a dataset": ("job", "campaign", "dataset"),
    "Earn with data or compute": ("volunteer", "data", "stake-and-train", "gateway"),
    "Follow your work and pay": ("dashboard", "wallet", "balance", "claim", "leave"),
}


class _LazyCommands(UserDict[str, Any]):
    """Maps a name such as "list" to its full name, "job list", and imports that command when it is looked up."""

    def __getitem__(self, name: str) -> Any:
        full_name = self.data[name]
        if full_name in _GROUPS:
            return _LazyGroup(f"{name} ", name=name, help=_GROUPS[name], no_args_is_help=True)
        module_name, function = _COMMANDS[full_name].split(".")
        with without_garbage_collection():  # which would only slow the import down
            module = importlib.import_module(f"hydra_node.cli.commands.{module_name}")
        single = Commands(add_completion=False, rich_markup_mode=None)
        single.command(name)(getattr(module, function))
        return typer.main.get_command(single)


def _summary(full_name: str) -> str:
    """Return the first sentence of a command's help. It is read from the source, because importing takes seconds."""
    if full_name in _GROUPS:
        return _GROUPS[full_name]
    module, function = _COMMANDS[full_name].split(".")
    source = (Path(__file__).with_name("commands") / f"{module}.py").read_bytes()
    functions = {each.name: each for each in ast.parse(source).body if isinstance(each, ast.FunctionDef)}
    return first_sentence(ast.get_docstring(functions[function]) or "")


class _LazyGroup(Group):
    """The commands whose full names begin with `prefix`."""

    def __init__(self, prefix: str = "", **settings: Any) -> None:
        super().__init__(**settings)
        names = [each.removeprefix(prefix).split()[0] for each in _COMMANDS if each.startswith(prefix)]
        self.commands = _LazyCommands({name: prefix + name for name in names})
        self.rich_markup_mode = None
        self._prefix = prefix

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Describe the commands. The program's own help sorts the main ones by role, and only names the others."""
        sections = {"Commands": tuple(self.commands)} if self._prefix else _SECTIONS
        width = max(len(name) for name in self.commands)
        for heading, names in sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), _summary(self._prefix + name)) for name in names])
        others = set(self.commands).difference(*sections.values())
        if others:
            with formatter.section("More commands"):
                formatter.write_text(", ".join(sorted(others)))


app = entry.program(_LazyGroup)


@app.callback()
def root(*, version: entry.VersionOption = False) -> None:
    """Train models with untrusted peers and earn rewards for data and compute."""


def main() -> None:
    """Run the command line."""
    entry.run(app, "hydra-node")
