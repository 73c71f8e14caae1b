"""The `hydra-validator` command line."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.chain.bindings.events import ResultProposed, RoundSettled
from hydra_node.chain.enums import Role
from hydra_node.cli.console import campaigns, entry, session
from hydra_node.cli.console.account_options import ChainOptions, SignerOptions
from hydra_node.cli.console.campaigns import ScoringOptions, load_located, locate_models
from hydra_node.cli.console.data_options import FORMATS, SchemaOptions
from hydra_node.cli.console.jobs import appeal_round, confirm_stake
from hydra_node.cli.console.node_options import SwarmOptions, WorkerNodeOptions
from hydra_node.cli.console.options import reject_conflicts, reject_without
from hydra_node.cli.console.output import InteractiveOutput, Output, waiting_for
from hydra_node.protocol.campaigns.wants import parse_wants
from hydra_validator import validator
from hydra_validator.committee.agent import JobAgent
from hydra_validator.committee.judge import Opinion, Services
from hydra_validator.committee.policy import Policy
from hydra_validator.scoring import pieces
from hydra_validator.validator import Validator
from hydra_validator.watch import Report

DeviceOption = Annotated[str, typer.Option("--device", help="Device for audits: auto, cpu, cuda, cuda:N or mps.")]

app = entry.program()


@app.callback()
def top(*, version: entry.VersionOption = False) -> None:
    """Score data campaigns and audit training jobs to earn fees."""


@app.command()
def run(
    *,
    stake: Annotated[str, typer.Option(help="Top up the validator stake to this amount first.")] = "",
    appeal_budget: Annotated[
        str, typer.Option(help="Most to lose on appeals in 30 days. Default: half the stake and one appeal.")
    ] = "",
    hourly_fee: Annotated[str, typer.Option(help="Lowest pay per hour of computation. Default: 0.1 tokens.")] = "",
    storage_fee: Annotated[str, typer.Option(help="Lowest pay per GB and 30 days. Default: 0.02 tokens.")] = "",
    annual_return: Annotated[float, typer.Option(min=0, max=1e6, help="Lowest yearly return on stake, in %.")] = 5.0,
    ray: Annotated[str, typer.Option(metavar="ADDRESS", help='Score on this Ray cluster, such as "auto".')] = "",
    device: DeviceOption = "cpu",
    adversary: Annotated[str, typer.Option(hidden=True, help="Attack to run (devnets only).")] = "",
    no_announce: Annotated[bool, typer.Option("--no-announce", help="Do not publish an address on chain.")] = False,
    node: WorkerNodeOptions,
    output: InteractiveOutput,
) -> None:
    """Score campaigns, audit training jobs and appeal false results until stopped. Safe to restart at any time.

    Example: hydra-validator run --wallet me --stake 400
    """
    if node.announce and no_announce:
        raise typer.BadParameter("pass either --announce or --no-announce")
    device = _resolve(device)
    client = node.client(daemon=True)
    hourly = client.currency.parse(hourly_fee) if hourly_fee else None
    storage = client.currency.parse(storage_fee) if storage_fee else None
    budget = client.currency.parse(appeal_budget) if appeal_budget else None
    agent_class = session.load_adversary(client, "validator", adversary) if adversary else JobAgent
    if ray:
        pieces.connect(ray)
    wei = confirm_stake(client, Role.VALIDATOR, stake, output)
    report = _reporter(output)
    policy = Policy(client.currency, hourly, annual_return, budget, storage)

    async def main() -> None:
        async with node.exclusive(client) as (host, _):
            facts = {"address": client.address, "peer": str(host.peer_id), "listen": str(host.address)}
            report("validator_started", f"validator {client.address} at {host.address}", facts)
            services = Services.create(host, client, report, device, ray)
            automatic = not (node.announce or no_announce)
            await Validator(services, node.secrets(), wei, policy, agent_class, automatic).run()

    session.run(main(), daemon=client)


@app.command()
def score(
    context: typer.Context,
    submissions: Annotated[list[Path] | None, typer.Argument(help="Data to score, in the order of commitment.")] = None,
    *,
    reference: Annotated[Path | None, typer.Option(help=f"Clean reference set: {FORMATS}.")] = None,
    campaign: Annotated[int | None, typer.Option(min=1, help="Use this campaign's reference and rules.")] = None,
    scoring: ScoringOptions,
    show_items: Annotated[bool, typer.Option("--items", help="List every rejected item with its reason.")] = False,
    columns: SchemaOptions,
    chain: ChainOptions,
    swarm: SwarmOptions,
    output: Output,
) -> None:
    """Score local files as a campaign would, without paying a bond. Without submissions, assess the reference itself.

    Example: hydra-validator score --reference clean-photos my-photos
    """
    if not submissions:
        reject_without(context, "a submission", "show_items")
    if campaign:
        reject_conflicts(context, "--campaign", "label_kind")
    from hydra_validator.campaign.local import LocalCampaign

    options = columns.read_options(drop=())  # --drop applies to the reference only
    if reference and not campaign:
        dry_run = LocalCampaign.from_file(reference, columns.read_options(), output.note)
        dry_run = replace(dry_run, wants=parse_wants(scoring.want or (), dry_run.schema))
        campaigns.note_duplicates(output, dry_run.reference)
        campaigns.note_wants(output, dry_run.schema, dry_run.wants, dry_run.reference)
        lots = dry_run.read(submissions or (), options, output.note)
        located = locate_models(
            dry_run.schema, scoring.encoder, scoring.language_model, output.note, civil=scoring.civil
        )
        dry_run = replace(dry_run, models=load_located(located, dry_run.schema))
    elif campaign and not (reference or columns.drop) and scoring == ScoringOptions():
        with waiting_for("the campaign's reference and models"):
            dry_run = session.run(LocalCampaign.fetch(chain.reader(), swarm, campaign, output.note))
        lots = dry_run.read(submissions or (), options, output.note)
    else:
        raise typer.BadParameter("pass either --reference, or --campaign without options that its policy decides")
    output.note(f"scoring {len(dry_run.reference) + sum(len(lot.items) for lot in lots):,} items")
    if not lots:
        output.details("reference", dry_run.assess())
        return
    with waiting_for("the scores"):
        results, coverage = dry_run.describe(lots)
    for result in results:
        rejected = result.pop("rejected_items", [])
        output.details("submission", result)
        if show_items:
            output.table("rejected", ("item", "reason"), rejected, "no item was rejected")
    if dry_run.wants:
        campaigns.show_coverage(output, coverage)


@app.command()
def verify(
    context: typer.Context,
    *,
    job: Annotated[int, typer.Argument(min=1, help="Campaign or job ID.")],
    appeal: Annotated[bool, typer.Option("--appeal", help="Appeal a wrong result, paying from --wallet.")] = False,
    force: Annotated[bool, typer.Option("--force", help="With --appeal: appeal without checking first.")] = False,
    device: DeviceOption = "cpu",
    signer: SignerOptions,
    swarm: SwarmOptions,
    output: InteractiveOutput,
) -> None:
    """Recompute a job's latest result, and exit with status 1 unless it holds. Requires no stake or wallet.

    Example: hydra-validator verify 2
    """
    if force and not appeal:
        raise typer.BadParameter("--force requires --appeal")
    if force:
        reject_conflicts(context, "--force", "device")
    client = signer.client() if appeal else signer.reader()

    async def main() -> tuple[ResultProposed | RoundSettled, Opinion]:
        async with swarm.ephemeral_host(client) as host:
            return await validator.verify(Services.create(host, client, _reporter(output), _resolve(device)), job)

    if appeal and force:
        appeal_round(client, job, client.settlements.round(job).number, output)
        return
    event, check = session.run(main())
    number = event.round
    result = event.result
    holds = check is Opinion.HOLDS
    facts = {"holds": holds, "check": check.name.lower(), "root": result.root.hex(), "total_wei": result.total}
    hint = "; peers delete training evidence when appeals end" if check is Opinion.UNKNOWN else ""
    output.event("settlement", f"the result of round {number} {check.value}{hint}", job=job, round=number, **facts)
    if appeal and check.warrants_appeal:
        appeal_round(client, job, number, output)
    if not holds:
        raise typer.Exit(1)


def _resolve(device: str) -> str:
    """Return the device to audit on. The CPU is tested with the first job, so that an idle validator stays small."""
    if device == "cpu":
        return device
    from hydra_node.compute.exact.self_test import choose_device

    return choose_device(device)


def _reporter(output: Output) -> Report:
    """Return a reporter whose JSON events include the message, which carries the reason for a failure."""
    return lambda kind, text, fields: output.event(kind, text, **{"message": text, **fields})


def main() -> None:
    entry.run(app, "hydra-validator")
