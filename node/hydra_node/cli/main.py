"""The `hydra-node` CLI for sponsors, data contributors and trainers."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup

from hydra_node.cli.commands import (
    campaign,
    config,
    dashboard,
    data,
    dataset,
    demo,
    deploy,
    devnet,
    doctor,
    gateway,
    job,
    keys,
    network,
    node,
    tokens,
    train,
    tx,
    wallet,
)
from hydra_node.cli.console import entry

_SECTIONS = {
    "Get started": ("demo", "devnet", "join", "doctor"),
    "Sponsor a model or a dataset": ("job", "campaign", "dataset"),
    "Earn with data or compute": ("data", "stake-and-train", "gateway"),
    "Follow your work and pay": ("dashboard", "wallet", "balance", "claim", "unstake"),
}


class _ByRole(TyperGroup):
    """A root command whose help describes the main commands by role, and only names the others."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        others = set(self.commands)
        name_width = max(len(name) for name in self.commands)
        for heading, names in _SECTIONS.items():
            rows = [(name.ljust(name_width), self.commands[name].get_short_help_str(formatter.width)) for name in names]
            with formatter.section(heading):
                formatter.write_dl(rows)
            others -= set(names)
        with formatter.section("More commands"):
            formatter.write_text(", ".join(sorted(others)))


app = entry.program(_ByRole)
app.command("demo")(demo.demo)
app.command(context_settings={"allow_extra_args": True, "ignore_unknown_options": True})(demo.demo_finetune)
app.command("dashboard")(dashboard.dashboard)
app.command("gateway")(gateway.gateway)
app.add_typer(node.app, name="node")
app.command("doctor")(doctor.doctor)
app.add_typer(devnet.app, name="devnet")
app.command("invite")(network.invite)
app.command("join")(network.join)
app.command("deploy")(deploy.deploy)
app.add_typer(config.app, name="config")
app.add_typer(wallet.app, name="wallet")
app.add_typer(campaign.app, name="campaign")
app.add_typer(data.app, name="data")
app.add_typer(dataset.app, name="dataset")
app.add_typer(keys.app, name="keys")
app.add_typer(job.app, name="job")
app.command("stake")(tokens.stake)
app.command("unstake")(tokens.unstake)
app.command("claim")(tokens.claim)
app.command("transfer")(tokens.transfer)
app.command("balance")(tokens.balance)
app.add_typer(tx.app, name="tx")
app.command("stake-and-train")(train.stake_and_train)


@app.callback()
def root(*, version: entry.VersionOption = False) -> None:
    """Train models with untrusted peers and earn rewards for verified data and compute."""


def main() -> None:
    """Run the command line."""
    entry.run(app, "hydra-node")
