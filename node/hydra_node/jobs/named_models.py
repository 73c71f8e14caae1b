"""Open the models that a user names: by a job's number, by a folder, or by a name on the Hugging Face Hub."""

import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.chain.enums import Kind
from hydra_node.escrow.listing import require_job
from hydra_node.events import Busy, Listener
from hydra_node.ipfs.blocks import Blocks
from hydra_node.jobs.inputs import open_store, temporary_store
from hydra_node.jobs.kept_models import KeptModel, kept_instead_of_job
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session

if TYPE_CHECKING:
    from hydra_node.jobs.candidates import ExportCandidates

_PUBLISHED_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(@[\w./-]+)?")

ModelName = int | Path | str
"""A job's number, a model's folder, or the name of a published model, such as "OWNER/NAME"."""


def parse_model_name(model: int | str | Path) -> ModelName:
    """Return what a user means by a `model`. A text is a folder, unless none exists and it has the form OWNER/NAME."""
    if isinstance(model, int):
        return model
    path = Path(model).expanduser()
    return model if isinstance(model, str) and _PUBLISHED_NAME.fullmatch(model) and not path.exists() else path


def check_jobs(session: Session, models: Sequence[ModelName]) -> dict[int, KeptModel]:
    """Check that the jobs among `models` exist, and return those of which only a host's kept model is left."""
    kept = {}
    for number in (each for each in models if isinstance(each, int)):
        if found := kept_instead_of_job(session, number):
            kept[number] = found
        else:
            require_job(session.reader, number, Kind.TRAINING)
    return kept


@asynccontextmanager
async def open_models(
    session: Session,
    models: Sequence[ModelName],
    kept: Mapping[int, KeptModel],
    report: Listener,
    data: Sequence[str] = (),
    *,
    wants_trained: bool = False,
) -> AsyncIterator[tuple[Blocks, list[ExportCandidates | KeptModel | Path | str]]]:
    """Yield a block store, and the `models` with each job's number replaced by what provides that job's model.

    Args:
        session: Reads the chain. Folders and published models need no network.
        models: What the user has named.
        kept: The result of `check_jobs`.
        report: Receives the progress.
        data: Sources of data that the caller will read through the block store.
        wants_trained: Whether a job stands for its trained model even if its baseline is better.
    """
    from hydra_node.jobs.candidates import open_candidates
    from hydra_node.jobs.trained_model import find_model

    report(Busy("waiting for the models"))
    async with AsyncExitStack() as stack:
        if any(isinstance(each, int) and each not in kept for each in models):
            ipfs = (await stack.enter_async_context(WalletNode(session).guest(session.reader))).ipfs
        else:
            store = stack.enter_context(temporary_store())
            ipfs = await stack.enter_async_context(open_store(session, data, store))
        opened: list[ExportCandidates | KeptModel | Path | str] = []
        for model in models:
            if not isinstance(model, int):
                opened.append(model)
            elif model in kept:
                opened.append(kept[model])
            else:
                trained = await find_model(session, ipfs, model, report)
                candidates = open_candidates(ipfs, trained, session.config.home, wants_trained=wants_trained)
                opened.append(stack.enter_context(candidates))
        yield ipfs, opened
