"""`hydra-node job create`: train a model, as a paid job or on this machine."""

from pathlib import Path
from typing import Annotated, cast

import typer

from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.options import GroupByOption, reject_conflicts, reject_without
from hydra_node.client.client import Client
from hydra_node.errors import InvalidOptionError
from hydra_node.roles.sponsor.jobs.request import JobRequest

_DATA = ("data", "label", "text", "drop", "scale", "personal_data")
_TRAINING = ("model", "epochs", "steps", "batch", "lora", "seed", "early_stopping", "details")
_TERMS = ("title", "reward", "min_trainers", "min_stake", "duration")
_FLAGS = (*_DATA, *_TRAINING, *_TERMS)
"""The fields of a request that many jobs set. Any other is only a key of the job file."""


def create(
    context: typer.Context,
    request: Annotated[JobRequest, FlagsOf(JobRequest, only=_FLAGS, has_file=True)],
    *,
    out: Annotated[Path | None, typer.Option(help="Folder to create for the trained model.")] = None,
    test: Annotated[str, typer.Option(metavar="FILE", help="Private test set on which to evaluate the model.")] = "",
    group_by: GroupByOption = [],
    local: Annotated[bool, typer.Option("--local", help="Train on this machine, with no network or wallet.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost, then exit.")] = False,
    wait: Annotated[bool, typer.Option(help="Follow the job, or leave it to a background node.")] = True,
    client: Client,
) -> None:
    """Train a model: as a paid job, or with --local on this machine.

    Infers what you leave out, and shows time and cost before it asks. A paid job's model and data become public.
    Repeating the command resumes it.

    Example: hydra-node job create --model distilbert/distilgpt2 --data a.jsonl
    """
    if not wait:
        reject_conflicts(context, "--no-wait", "out", "local", "test")
    if test:
        _require_outside_data(test, request)
    else:
        reject_without(context, "--test", "group_by")
    if dry_run:
        client.plan_job(request, local=local)
        return
    model: Path | int
    if not local:
        model = client.create_job(request, wait=wait, out=out).number
    elif out is None:
        raise InvalidOptionError("a local run needs a place for its model", remedy="pass --out FOLDER")
    else:
        model = Path(client.train_locally(request, out).file)
    if test:
        client.evaluate(model, test=test, group_by=group_by)


def _require_outside_data(test: str, request: JobRequest) -> None:
    """Raise InvalidOptionError for a test set inside a folder of `--data`. It would be trained on, and published."""
    for source in cast("list[str]", request.data):
        if Path(source).expanduser().resolve() in Path(test).expanduser().resolve().parents:
            remedy = "move it out of --data; for the test split of a folder, name that folder itself"
            raise InvalidOptionError(f"the test set ({test}) is part of the training data", remedy=remedy)
