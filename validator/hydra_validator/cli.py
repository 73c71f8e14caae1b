"""The `hydra-validator` command line."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console import entry
from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.groups import WITH_ANNOUNCE
from hydra_node.cli.console.options import FORMATS, reject_conflicts, reject_without
from hydra_node.cli.console.output import Output
from hydra_node.cli.console.scoring import show_coverage
from hydra_node.client.client import Client
from hydra_node.datasets.readers import ReadOptions
from hydra_node.events import Busy
from hydra_node.protocol.campaigns.scores import Standing
from hydra_node.roles.contributor.workflow import warn_of_languages
from hydra_node.roles.participant.escrow import appeal_round
from hydra_node.roles.sponsor.campaigns import names
from hydra_node.roles.sponsor.campaigns.reference import load_located, note_duplicates, note_wants, plan_checks
from hydra_node.roles.sponsor.campaigns.request import ScoringOptions
from hydra_node.session.node import WalletNode
from hydra_validator import api
from hydra_validator.api import ValidatorOptions

app = entry.program()


@app.callback()
def top(*, version: entry.VersionOption = False) -> None:
    """Score data campaigns and audit training jobs to earn fees."""


@app.command()
def run(options: ValidatorOptions, client: Annotated[Client, WITH_ANNOUNCE]) -> None:
    """Score campaigns, audit training jobs and appeal false results until stopped. Safe to restart at any time.

    Example: hydra-validator run --wallet me --stake 400
    """
    api.run(client, **vars(options)).wait()


@app.command()
def score(
    context: typer.Context,
    submissions: Annotated[list[Path] | None, typer.Argument(help="Data to score, in the order of commitment.")] = None,
    *,
    reference: Annotated[str, typer.Option(help=f"Clean reference set: {FORMATS}; a CID; or campaign:N.")] = "",
    campaign: Annotated[int | None, typer.Option(min=1, help="Use this campaign's reference and rules.")] = None,
    scoring: ScoringOptions,
    show_items: Annotated[bool, typer.Option("--items", help="List every rejected item with its reason.")] = False,
    invited: Annotated[bool, typer.Option("--invited", help="Score as if the sponsor had invited you.")] = False,
    columns: Annotated[ReadOptions, FlagsOf(ReadOptions, without=("scale", "personal_data"))],
    client: Client,
    output: Output,
) -> None:
    """Score local files as a campaign would, without paying a bond. Without submissions, assess the reference itself.

    Example: hydra-validator score --reference clean-photos my-photos
    """
    if not submissions:
        reject_without(context, "a submission", "show_items", "invited")
    if campaign:
        reject_conflicts(context, "--campaign", "label_kind")
    from hydra_validator.campaign.local import LocalCampaign

    options = replace(columns, drop=())  # --drop applies to the reference only
    standing = Standing.INVITED if invited else Standing.STRANGER
    session = client.session
    if reference and not campaign:
        dry_run = LocalCampaign.open(session, reference, columns, scoring)
        note_duplicates(output.note, dry_run.view, dry_run.reference)
        note_wants(output.note, dry_run.view, dry_run.wants, dry_run.reference)
        lots = [dry_run.read(path, options, output.note) for path in submissions or ()]
        declared = names.declared_languages(session, reference, dry_run.view, scoring.languages)
        languages, located = plan_checks(output.note, dry_run.view, dry_run.reference, declared, scoring)
        dry_run = replace(dry_run, languages=languages, models=load_located(located, dry_run.view))
    elif campaign and not (reference or columns.drop) and scoring == ScoringOptions():
        reader = session.reader
        output.report(Busy("waiting for the campaign's reference and models"))
        dry_run = session.run(lambda _: LocalCampaign.fetch(reader, WalletNode(session), campaign, output.note))
        lots = [dry_run.read(path, options, output.note) for path in submissions or ()]
    else:
        raise typer.BadParameter("pass either --reference, or --campaign without options that its policy decides")
    for lot in lots:
        warn_of_languages(output.note, lot.path, dry_run.view, lot.items, dry_run.languages)
    output.note(f"scoring {len(dry_run.reference) + sum(len(lot.items) for lot in lots):,} items")
    if not lots:
        output.details("reference", dry_run.assess())
        return
    output.report(Busy("waiting for the scores"))
    results, coverage = dry_run.describe(lots, standing)
    for result in results:
        rejected = result.pop("rejected_items", [])
        output.details("submission", result)
        if show_items:
            output.table("rejected", ("item", "reason"), rejected, "no item was rejected")
    if dry_run.wants:
        show_coverage(output, coverage)


@app.command()
def verify(
    *,
    job: Annotated[int, typer.Argument(min=1, help="Campaign or job ID.")],
    appeal: Annotated[bool, typer.Option("--appeal", help="Appeal a wrong result, paying from --wallet.")] = False,
    options: Annotated[ValidatorOptions, FlagsOf(ValidatorOptions, only=["device"])],
    client: Client,
) -> None:
    """Recompute a job's latest result, and exit with status 1 unless it holds. Requires no stake or wallet.

    Example: hydra-validator verify 2
    """
    if appeal:
        latest = client.session.signer.settlements.round(job).number  # the password is asked before the long check
    checked = api.verify(client, job, device=options.device)
    if appeal and checked.warrants_appeal:
        appeal_round(client.session, job, checked.round or latest)
    if not checked.holds:
        raise typer.Exit(1)


def main() -> None:
    entry.run(app, "hydra-validator")
