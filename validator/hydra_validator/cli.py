"""The `hydra-validator` command line."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console import entry
from hydra_node.console.data_options import ImageColumn, LabelColumn, SplitOption, TextColumn
from hydra_node.console.options import (
    AnnounceOption,
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    KeystoreOption,
    ListenOption,
    PasswordFileOption,
    RpcOption,
    WalletOption,
    YesOption,
)

if TYPE_CHECKING:
    from hydra_node.console.output import Output
    from hydra_validator.watch import Report

DeviceOption = Annotated[str, typer.Option("--device", help="Device for audits: auto, cpu, cuda, cuda:N or mps.")]

app = typer.Typer(
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    epilog=entry.EXIT_STATUS,
)


@app.callback()
def top(*, version: entry.VersionOption = False) -> None:
    """Score data campaigns and audit training jobs to earn fees."""


@app.command()
def run(
    *,
    stake: Annotated[str, typer.Option("--stake", help="Top up the validator stake to this amount first.")] = "",
    campaign: Annotated[list[int], typer.Option("--campaign", help="Score only this campaign. Repeatable.")] = [],  # noqa: B006  typer reads the default and never changes it
    ray: Annotated[
        str, typer.Option("--ray", metavar="ADDRESS", help='Score on this Ray cluster, such as "auto". Requires ray.')
    ] = "",
    device: DeviceOption = "cpu",
    adversary: Annotated[str, typer.Option("--adversary", hidden=True, help="Attack to run (devnets only).")] = "",
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    data_dir: DataDirOption = None,
    bootstrap: BootstrapOption = [],  # noqa: B006  as above
    listen: ListenOption = "",
    announce: AnnounceOption = "",
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Score every campaign and audit every training job until stopped. Safe to restart at any time.

    Example: hydra-validator run --wallet me --stake "300 HYDRA"
    """
    from hydra_node.chain.amounts import format_hydra
    from hydra_node.chain.enums import Role
    from hydra_node.console import session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.console.options import positive_amount, require_tokens
    from hydra_node.console.output import Output

    device = _resolve(device)
    wei = positive_amount(stake) if stake else 0
    node = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, announce=announce
    )
    client = node.client()
    if adversary:
        session.require_devnet(client, "--adversary")
    if wei:
        require_tokens(client, wei - client.stakes.stake_of(Role.VALIDATOR, client.address))
        confirm(f"Stake up to {format_hydra(wei)} from {client.address}?", yes=yes, as_json=as_json)
    # scikit-learn takes seconds to import, so wallet and chain errors are reported first.
    from hydra_validator.validator import Validator, ValidatorOptions

    validator_class = session.load_adversary("validator", adversary) if adversary else Validator
    options, report = ValidatorOptions(wei, frozenset(campaign), ray, device), _reporter(Output(as_json))

    async def main() -> None:
        async with node.host(client) as host:
            facts = {"address": client.address, "peer": str(host.peer_id), "listen": str(host.address)}
            report("validator_started", f"validator {client.address} at {host.address}", facts)
            await validator_class(host, client, node.secrets(), options, report).run()

    session.run(main())


@app.command()
def explain(
    *,
    campaign: Annotated[int, typer.Argument(min=1, help="Campaign ID.")],
    submission: Annotated[int, typer.Argument(min=0, help="Submission ID.")],
    item: Annotated[int, typer.Argument(min=0, help="Zero-based index of the item in the submission.")],
    file: Annotated[
        Path | None, typer.Option("--file", help="The submitted file, to recompute the item's signals and display it.")
    ] = None,
    label: LabelColumn = "",
    text: TextColumn = "",
    image: ImageColumn = "",
    split: SplitOption = "",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],  # noqa: B006  as above
    as_json: JsonOption = False,
) -> None:
    """Explain an item's score, once the campaign's scores are final.

    Example: hydra-validator explain 1 3 17 --file my-digits.npz
    """
    from hydra_node.console import session
    from hydra_node.console.jobs import ephemeral_host
    from hydra_node.console.output import Output
    from hydra_node.datasets.readers import ReadOptions
    from hydra_validator import published
    from hydra_validator.explanation import measures, verdict

    client = session.open_chain(rpc, deployment)

    async def main() -> None:
        async with ephemeral_host(bootstrap, client) as host:
            found = await published.fetch(client, host, campaign)
            facts = verdict(found, submission, item)
            if file is not None:
                reference = await published.fetch_reference(host, found.policy)
                options = ReadOptions(label=label, text=text, image=image, split=split)
                facts |= measures(found, reference, submission, item, file, options=options)
        Output(as_json).details("item", facts)

    session.run(main())


@app.command()
def report(
    *,
    campaign: Annotated[int, typer.Argument(min=1, help="Campaign ID.")],
    html: Annotated[Path | None, typer.Option("--html", help="Write an HTML report with plots to this file.")] = None,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],  # noqa: B006  as above
) -> None:
    """Print accepted items and rejection reasons per submission and per class, as JSON.

    Example: hydra-validator report 1 --html campaign-1.html
    """
    from hydra_node.console import session
    from hydra_node.console.jobs import ephemeral_host
    from hydra_validator import published
    from hydra_validator.scoring.page import page, summary

    client = session.open_chain(rpc, deployment)

    async def main() -> None:
        async with ephemeral_host(bootstrap, client) as host:
            found = await published.fetch(client, host, campaign)
        facts = summary(found.report)
        if html is not None:
            html.write_text(page(found.policy.title, facts), encoding="utf-8")
        typer.echo(json.dumps(facts, indent=1))

    session.run(main())


@app.command()
def verify(
    *,
    job: Annotated[int, typer.Argument(min=1, help="Training job ID.")],
    dispute: Annotated[
        bool, typer.Option("--dispute", help="Dispute an invalid settlement, posting a bond from --wallet.")
    ] = False,
    device: DeviceOption = "cpu",
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    bootstrap: BootstrapOption = [],  # noqa: B006  as above
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Recompute a job's latest settlement and compare it with the attested one. Requires no stake or wallet.

    Example: hydra-validator verify 2
    """
    from hydra_node.chain.amounts import format_hydra
    from hydra_node.chain.contracts import actions
    from hydra_node.console import session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.jobs import ephemeral_host
    from hydra_node.console.output import Output
    from hydra_validator.audit import verify as audit

    signer = wallet if dispute else ""
    client = session.open_chain(rpc, deployment, keystore=keystore, wallet=signer, password_file=password_file)
    if dispute:
        bond = format_hydra(client.disputes.bond())
        confirm(f"Post a bond of {bond} if the settlement is invalid?", yes=yes, as_json=as_json)
    output = Output(as_json)

    async def main() -> None:
        async with ephemeral_host(bootstrap, client) as host:
            found = await audit.verify(client, host.ipfs, job, _reporter(output), _resolve(device))
            if dispute and not found.holds and not found.missing:
                evidence = str(await asyncio.to_thread(host.ipfs.put_node, dict(found.document)))
                number = await asyncio.to_thread(actions.dispute, client, job, found.attested_root, evidence)
                output.event("disputed", f"opened dispute {number}", job=job, dispute=number)
        facts = {
            "job": job,
            "round": found.round_number,
            "holds": found.holds,
            "attested_root": found.attested_root.hex(),
            "rebuilt_root": found.rebuilt_root.hex(),
            "attested_total_wei": found.attested_total,
            "rebuilt_total_wei": found.rebuilt_total,
            "verdicts": dict(found.verdicts),
            "offences": dict(found.offences),
            "missing": found.missing,
        }
        output.details("settlement", facts)
        if not found.holds and found.missing:
            output.event("inconclusive", "could not check: evidence is missing; peers delete it when appeals end")
        if not found.holds:
            raise typer.Exit(1)

    session.run(main())


def _resolve(device: str) -> str:
    """Validate a device name, without importing torch for the default."""
    if device == "cpu":
        return device
    from hydra_node.training.engine.compute import resolve_device

    return resolve_device(device)


def _reporter(output: Output) -> Report:
    """Return a reporter whose JSON events include the message, which carries the reason for a failure."""
    return lambda kind, text, fields: output.event(kind, text, **{"message": text, **fields})


def main() -> None:
    entry.run(app, "hydra-validator")
