"""`hydra-node job`: manage training jobs. `wait`, `cancel` and `show` also take the number of a campaign."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hydra_node.chain.enums import Kind
from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.hosted_fields import simplify_if_hosted
from hydra_node.cli.console.options import GroupByOption, NumberArgument
from hydra_node.cli.console.output import Output
from hydra_node.client.client import Client
from hydra_node.client.jobs import Job
from hydra_node.compute.spec import TrainingSpec, describe_model, job_title
from hydra_node.datasets.readers import ReadOptions
from hydra_node.escrow.listing import UNAVAILABLE, kind_of
from hydra_node.escrow.status import CampaignStatus, JobStatus
from hydra_node.evaluation.answer_options import AnswerOptions
from hydra_node.jobs.stopped import stopped_by_own_host
from hydra_node.protocol.campaigns.coverage import Coverage
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.session.session import Session

if TYPE_CHECKING:
    from hydra_node.client.campaigns import Campaign


def wait(number: NumberArgument, client: Client) -> None:
    """Follow a job or campaign to its end, and store its model or dataset on this node.

    Also works after the end: validators keep the result for 30 days.

    Example: hydra-node job wait 2
    """
    _handle(client, number).wait()


def cancel(number: NumberArgument, client: Client) -> None:
    """Cancel your job or campaign.

    A job ends at once if training has not begun, and otherwise after a paid notice period. A campaign closes at once:
    what was submitted is scored and paid, you get the dataset, and the rest is refunded. Also ends and refunds an
    overdue job or campaign, which validators normally do. The host of a network can cancel anybody's.

    Example: hydra-node job cancel 2
    """
    _handle(client, number).cancel()


def show(number: NumberArgument, client: Client, output: Output) -> None:
    """Show the terms and the progress of a job or campaign.

    Example: hydra-node job show 2
    """
    status = _handle(client, number).status()
    if isinstance(status, JobStatus):
        _print_job(client.session, output, status)
    else:
        _print_campaign(client.session, output, status)


def _handle(client: Client, number: int) -> Job | Campaign:
    if client.has_collection(number) or kind_of(client.session.reader, number) == Kind.CAMPAIGN:
        return client.campaign(number)
    return client.job(number)


def _print_job(session: Session, output: Output, status: JobStatus) -> None:
    spec = status.spec
    fields: dict[str, Any] = {"title": None, **output.status_fields(status)}
    del fields["spec"], fields["pay"]
    fields |= _spec_fields(spec) if spec else {"spec": UNAVAILABLE}
    if stopped := stopped_by_own_host(session, status.number):
        fields["stopped"] = stopped.describe()
    if status.audits:  # the rate's value plays no part
        del fields["audit_rate"]
    if output.as_json:
        output.event("job", **fields, pay=status.pay)
        return
    output.details("job", simplify_if_hosted(session, output, fields), session.reader.currency)
    for each in status.pay:
        output.note(f"{simplify_if_hosted(session, output, each)['account']}: {each['explanation']}")


def _spec_fields(spec: TrainingSpec) -> dict[str, Any]:
    return {
        "title": job_title(spec),
        "dataset": spec.provenance.dataset or spec.dataset,
        "model": describe_model(spec),
        "optimizer": spec.optimizer.name,
        **{name: getattr(spec, name) for name in ("global_batch", "min_trainers", "audit_rate", "codec")},
    }


def _print_campaign(session: Session, output: Output, status: CampaignStatus) -> None:
    """Print a campaign's policy, escrow, deadlines, submissions, and coverage by group."""
    fields = output.status_fields(status)
    del fields["policy"], fields["coverage"]
    wanted = _describe_policy(status.policy) if status.policy else {"policy": UNAVAILABLE}
    fields = simplify_if_hosted(session, output, {"number": status.number} | wanted | fields)
    invitations = fields.pop("invitations", None)
    output.details("campaign", fields, session.reader.currency)
    if invitations:
        columns = ("key", "contributor", "used_items", "max_items")
        rows = [[getattr(each, name) for name in columns] for each in invitations]
        output.table("invitations", columns, rows, "")
    if status.policy:
        _print_coverage(output, status.coverage)


def _print_coverage(output: Output, coverage: Sequence[Coverage]) -> None:
    """Print a table of groups. Before scoring, it has only what is wanted and what the reference set covers."""
    columns = ["group", "extra_percent", "reference"]
    if any(row.submitted is not None for row in coverage):
        columns += ["submitted", "accepted"]
    output.table("groups", columns, [[getattr(row, name) for name in columns] for row in coverage], "no groups")
    if any(row.extra_percent for row in coverage):
        output.note("only invited contributors earn the extra percent")


def _describe_policy(policy: CampaignPolicy) -> dict[str, Any]:
    """Return what a campaign asks for as fields to print, with a readable description of each column."""
    from hydra_node.datasets.audio import SAMPLE_RATE  # imports NumPy

    hidden = ("columns", "version", "wants", "reference_counts", "reference_lineage", "usual_item_bytes")
    fields = {name: value for name, value in policy.to_dict().items() if name not in hidden}
    fields["models"] = [f"{role}: {model.name}" for role, model in policy.models.items()]
    fields["instructions"] = " ".join(policy.instructions.split()) or None
    fields["reference"] = policy.reference or None
    fields["languages"] = policy.languages or None
    if policy.prompts:
        fields["prompts"] = f"{policy.prompts.count:,} with {', '.join(policy.prompts.columns)}"
    fields["columns"] = []
    for column in policy.columns:
        text = f"{column.name!r}: {column.describe()}"
        if column.kind == "image":
            text += f" of up to {max(column.shape[:2])} pixels a side"
        elif column.kind == "audio":
            text += f" of up to {column.shape[0] / SAMPLE_RATE:g} s"
        elif column.kind == "array":
            text = f"{column.name!r}: {' x '.join(map(str, column.shape))} numbers"
        elif column.kind in ("text", "messages"):
            text += f" of up to {column.shape[0]:,} bytes"
        elif column.kind == "category" and column.role != "label":
            text += " or a new name"
        fields["columns"].append(text)
    fields["class_names"] = list(policy.view.class_names)
    return fields


def export(
    number: NumberArgument,
    out: Annotated[Path, typer.Option(help="Folder to create, or a .safetensors file for the weights alone.")],
    step: Annotated[
        int | None, typer.Option(min=0, help="Take this step's checkpoint instead of the best model.")
    ] = None,
    full_ngrams: Annotated[
        bool, typer.Option("--full-ngrams", help="For speech, keep the n-grams that spell out single transcripts.")
    ] = False,
    *,
    client: Client,
) -> None:
    """Save a job's best model with its card, even while the job runs.

    That is the best checkpoint or, if you named no model and training has not beaten it, the free baseline.
    For 30 days after the job, another machine with your wallet recomputes the same model. Others get the last step.
    The card includes the results of an earlier `job evaluate`.

    Example: hydra-node job export 2 --out my-model/
    """
    Job(client.session, number).export(out, step=step, full_ngrams=full_ngrams)


def evaluate(
    models: Annotated[list[str], typer.Argument(help="Numbers of finished jobs, folders, or Hub names.")],
    test: Annotated[str, typer.Option(metavar="FILE", help="Private test set, for results by --group-by COLUMN.")] = "",
    group_by: GroupByOption = [],
    *,
    columns: Annotated[ReadOptions, FlagsOf(ReadOptions, without=["personal_data"])],
    answering: AnswerOptions,
    client: Client,
) -> None:
    """Compare models on the same rows, by class and group.

    Says whether each model really differs from the first, or a single job from its baseline. Without --test, it uses
    the last job's held-out rows. The dashboard and later model cards show the latest results.
    A language model also answers the prompts, and is scored by chrF or exact match.

    Example: hydra-node job evaluate 1 3 --test test.csv --group-by dialect
    """
    named = [int(each) if each.isdecimal() else each for each in models]
    client.evaluate(*named, test=test or None, group_by=group_by, columns=columns, **vars(answering))


def verify(
    number: NumberArgument,
    accuse: Annotated[bool, typer.Option("--accuse", help="Accuse a false step on chain, for a bond.")] = False,
    threads: Annotated[
        int | None, typer.Option(min=1, max=1024, help="CPU threads that compute. Default: all.")
    ] = None,
    ray: Annotated[str, typer.Option(help='Address of a trusted Ray cluster to replay on, such as "auto".')] = "",
    *,
    client: Client,
) -> None:
    """Replay a job's certified steps, and check that they lead to its model.

    Needs no wallet or stake, except with --accuse. Stops at the first false step, and then exits with status 1.
    Runs in parallel between the checkpoints that this machine has kept. Repeating the command resumes it.

    Example: hydra-node job verify 2
    """
    if not client.job(number).verify(accuse=accuse, threads=threads, ray=ray):
        raise typer.Exit(1)
