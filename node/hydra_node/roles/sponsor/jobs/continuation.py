"""`--model job:N`: begin a run with the model of an earlier job, as if that had been exported to a folder first."""

import asyncio
import contextlib
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from hydra_node.chain.enums import Kind
from hydra_node.compute.inputs import open_program
from hydra_node.errors import InvalidOptionError, UnsupportedModelError
from hydra_node.events import Busy, Listener, Planning
from hydra_node.models.recipe import ModuleRecipe
from hydra_node.models.saving import read_recipe
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.jobs.export import write_model
from hydra_node.roles.sponsor.jobs.request import JobRequest
from hydra_node.roles.sponsor.jobs.trained_model import find_model
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system.sandbox.scratch import Scratch

_NAME = re.compile(r"job:([0-9]{1,18})(?:@([0-9]{1,18}))?")


@contextlib.contextmanager
def with_base_model(session: Session, request: JobRequest) -> Iterator[JobRequest]:
    """Yield a request that can be planned: a model "job:N" or "job:N@STEP" is replaced by a temporary export.

    Raises:
        InvalidOptionError: The name is malformed, or this machine has no such checkpoint.
        NoModelError: The job has no model yet.
        UnsupportedModelError: It has trained its sponsor's own module.
    """
    if not (isinstance(request.model, str) and request.model.startswith("job:")):
        yield request
        return
    name = _NAME.fullmatch(request.model)
    if name is None:
        raise InvalidOptionError(f"invalid --model {request.model!r}", expected="a job such as job:3, or job:3@1200")
    number = int(name[1])
    step = int(name[2]) if name[2] else None
    require_job(session.reader, number, Kind.TRAINING)
    scratch = Scratch.create()
    try:
        folder = session.run(lambda report: _export(session, number, step, scratch.folder, report))
        yield replace(request, model=folder)
    finally:
        scratch.delete()


async def _export(session: Session, number: int, step: int | None, parent: Path, report: Listener) -> Path:
    report(Busy(f"waiting for the model of job {number}"))
    async with WalletNode(session).guest(session.reader) as host:
        trained = await find_model(session.reader, host.ipfs, session.config.home, number, step)
        recipe = await asyncio.to_thread(lambda: read_recipe(open_program(host.ipfs, trained.spec)))
        if isinstance(recipe, ModuleRecipe):
            raise UnsupportedModelError(
                f"job {number} has trained its sponsor's own module",
                remedy="copy its weights into that module with Job.load_into, and pass the module as the model",
            )
        folder = parent / f"job-{number}-step-{trained.step}"  # the new model's card gives this name for its base
        await write_model(host.ipfs, trained, folder, outcome=None)
    caveat = "rows that it was trained on make the new validation results look better than they are"
    report(Planning(f"continuing from step {trained.step:,} of job {number}; {caveat}"))
    for warning in trained.warnings:
        report(Planning(f"WARNING about job {number}: {warning}"))
    return folder
