"""`hydra-validator`: score data campaigns and audit training jobs, for fees, with a stake that lies would cost."""

from __future__ import annotations

import asyncio
import json
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.console import entry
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
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.console.output import Output
    from hydra_validator.validator import ValidatorOptions
    from hydra_validator.watch import Report

app = typer.Typer(
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="Score data campaigns and audit training jobs, for fees.",
    epilog=entry.EXIT_STATUS,
)


class Adversary(StrEnum):
    """Ways to misbehave on a devnet."""

    COPY_COMMITMENT = "copy-commitment"
    BELIEVE_TRAINERS = "believe-trainers"
    FALSE_VERDICT = "false-verdict"
    SIGN_ANYTHING = "sign-anything"


@app.callback()
def top(*, version: entry.VersionOption = False) -> None:
    """Score data campaigns and audit training jobs, for fees."""


@app.command()
def run(
    *,
    stake: Annotated[str, typer.Option("--stake", help="Stake this much first, unless it is staked already.")] = "",
    campaign: Annotated[
        list[int], typer.Option("--campaign", help="Score only this campaign; may be given several times.")
    ] = [],  # noqa: B006  typer reads the default and never changes it
    ray: Annotated[
        str, typer.Option("--ray", metavar="ADDRESS", help='Score on this Ray cluster, such as "auto"; needs ray.')
    ] = "",
    adversary: Annotated[
        Adversary | None, typer.Option("--adversary", hidden=True, help="Misbehave (devnets only).")
    ] = None,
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
    """Score every campaign and audit every training job until stopped. May be stopped and started at any time.

    Example: hydra-validator run --wallet me --stake "300 HYDRA"
    """
    from hydra_node.chain.amounts import format_hydra
    from hydra_node.chain.enums import Role
    from hydra_node.console import session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.node_options import NodeOptions
    from hydra_node.console.options import positive_amount, require_tokens
    from hydra_node.console.output import Output

    wei = positive_amount(stake) if stake else 0
    behaviour = adversary.value if adversary else ""
    node = NodeOptions(
        wallet, rpc, deployment, keystore, password_file, data_dir, tuple(bootstrap), listen, announce=announce
    )
    client = node.client()
    if adversary:
        session.require_devnet(client, "--adversary")
    if wei:
        require_tokens(client, wei - client.stakes.stake_of(Role.VALIDATOR, client.address))
        confirm(f"Stake up to {format_hydra(wei)} from {client.address}?", yes=yes, as_json=as_json)
    # scikit-learn takes seconds to load: what is wrong with wallet or chain is said before
    from hydra_validator.validator import ValidatorOptions

    options = ValidatorOptions(wei, frozenset(campaign), behaviour, ray)
    session.run(_serve(node, client, options, _reporter(Output(as_json))))


@app.command()
def explain(
    *,
    campaign: Annotated[int, typer.Argument(min=1, help="Number of the campaign.")],
    submission: Annotated[int, typer.Argument(min=0, help="Number of the submission.")],
    item: Annotated[int, typer.Argument(min=0, help="Place of the item in the submission, from 0.")],
    file: Annotated[
        Path | None, typer.Option("--file", help="The file you submitted: measures the item again and shows it.")
    ] = None,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],  # noqa: B006  as above
    as_json: JsonOption = False,
) -> None:
    """Say why an item got its score, once the scores are final.

    Example: hydra-validator explain 1 3 17 --file my-digits.npz
    """
    from hydra_node.console import session
    from hydra_node.console.jobs import visiting_host
    from hydra_node.console.output import Output
    from hydra_validator import published
    from hydra_validator.explanation import measures, verdict

    client = session.chain(rpc, deployment)

    async def main() -> None:
        async with visiting_host(bootstrap, client) as host:
            found = await published.fetch(client, host, campaign)
            facts = verdict(found, submission, item)
            if file is not None:
                reference = await published.fetch_reference(host, found.policy)
                facts |= measures(found, reference, submission, item, file)
        Output(as_json).facts("item", facts)

    session.run(main())


@app.command()
def report(
    *,
    campaign: Annotated[int, typer.Argument(min=1, help="Number of the campaign.")],
    html: Annotated[Path | None, typer.Option("--html", help="Write a page with the plots here.")] = None,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    bootstrap: BootstrapOption = [],  # noqa: B006  as above
) -> None:
    """Print what was accepted and why the rest was not, by submission and by class, as JSON.

    Example: hydra-validator report 1 --html campaign-1.html
    """
    from hydra_node.console import session
    from hydra_node.console.jobs import visiting_host
    from hydra_validator import published
    from hydra_validator.scoring.page import page, summary

    client = session.chain(rpc, deployment)

    async def main() -> None:
        async with visiting_host(bootstrap, client) as host:
            found = await published.fetch(client, host, campaign)
        facts = summary(found.report)
        if html is not None:
            html.write_text(page(found.policy.title, facts), encoding="utf-8")
        typer.echo(json.dumps(facts, indent=1))

    session.run(main())


@app.command()
def verify(
    *,
    job: Annotated[int, typer.Argument(min=1, help="Number of a training job.")],
    dispute: Annotated[
        bool, typer.Option("--dispute", help="If it does not hold, have a jury decide, for a bond from --wallet.")
    ] = False,
    wallet: WalletOption = "me",
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    keystore: KeystoreOption = None,
    password_file: PasswordFileOption = None,
    bootstrap: BootstrapOption = [],  # noqa: B006  as above
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Rebuild a job's newest settlement from chain and store, and compare: needs no stake, and no wallet either.

    Example: hydra-validator verify 2
    """
    from hydra_node.chain.amounts import format_hydra
    from hydra_node.chain.contracts import actions
    from hydra_node.console import session
    from hydra_node.console.confirm import confirm
    from hydra_node.console.jobs import visiting_host
    from hydra_node.console.output import Output
    from hydra_validator.audit import verify as audit

    signer = wallet if dispute else ""
    client = session.chain(rpc, deployment, keystore=keystore, wallet=signer, password_file=password_file)
    if dispute:
        bond = format_hydra(client.disputes.bond())
        confirm(f"Put down {bond} if the settlement does not hold?", yes=yes, as_json=as_json)
    output = Output(as_json)

    async def main() -> None:
        async with visiting_host(bootstrap, client) as host:
            found = await audit.verify(client, host.ipfs, job, _reporter(output))
            if dispute and not found.holds and not found.missing:
                evidence = str(await asyncio.to_thread(host.ipfs.put_node, dict(found.document)))
                number = await asyncio.to_thread(actions.dispute, client, job, found.attested_root, evidence)
                output.event("disputed", f"a jury decides: dispute {number}", job=job, dispute=number)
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
        output.facts("settlement", facts)
        if not found.holds:
            raise typer.Exit(1)

    session.run(main())


def _reporter(output: Output) -> Report:
    """Programs get the sentence too: it is where a failure says its reason."""
    return lambda kind, text, fields: output.event(kind, text, **{"message": text, **fields})


async def _serve(node: NodeOptions, client: ChainClient, options: ValidatorOptions, report: Report) -> None:
    from hydra_validator.validator import Validator

    async with node.host(client) as host:
        facts = {"address": client.address, "peer": str(host.peer_id), "listen": str(host.address)}
        report("validator_started", f"validator {client.address} at {host.address}", facts)
        await Validator(host, client, node.secrets(), options, report).run()


def main() -> None:
    """Run the command line."""
    entry.run(app, "hydra-validator")
