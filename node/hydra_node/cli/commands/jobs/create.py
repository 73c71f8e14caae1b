"""`hydra-node job create`: train a model, as a paid job or on this machine."""

from pathlib import Path
from typing import Annotated

import typer

from hydra_node.cli.console.flags import FlagsOf
from hydra_node.cli.console.options import reject_conflicts
from hydra_node.client.client import Client
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import InvalidOptionError
from hydra_node.jobs.request import JobRequest

_DATA = ("data", "test", "group_by", *(each.name for each in FlagsOf(ReadOptions).options()))
_TRAINING = ("model", "epochs", "steps", "batch", "lora", "quick", "seed", "early_stopping", "details")
_MACHINES = ("card", "weight_bits")
_TERMS = ("title", "reward", "min_trainers", "min_stake", "duration")
_FLAGS = (*_DATA, *_TRAINING, *_MACHINES, *_TERMS)
"""The fields of a request that many jobs set. Any other is only a key of the job file."""


def create(
    context: typer.Context,
    request: Annotated[JobRequest, FlagsOf(JobRequest, only=_FLAGS, has_file=True)],
    *,
    out: Annotated[Path | None, typer.Option(help="Folder to create for the trained model.")] = None,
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
    if dry_run:
        client.plan_job(request, local=local)
    elif not local:
        client.create_job(request, wait=wait, out=out)
    elif out is None:
        raise InvalidOptionError("a local run needs a place for its model", remedy="pass --out FOLDER")
    else:
        client.train_locally(request, out)
