"""Let the language model of a job, of a folder or of the Hugging Face Hub answer chats on this machine."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.events import Listener
from hydra_node.jobs.kept_models import KeptModel, model_folder
from hydra_node.jobs.named_models import check_jobs, open_models, parse_model_name
from hydra_node.session.session import Session
from hydra_node.system import extras

if TYPE_CHECKING:
    from hydra_node.jobs.candidates import ExportCandidates
    from hydra_node.models.huggingface.generation import Answer, Chat


def answer_chats(
    session: Session,
    model: int | str | Path,
    chats: Sequence[Chat],
    *,
    max_tokens: int = 256,
    temperature: float = 0.0,
    seed: int = 0,
) -> list[Answer]:
    """Return a language model's answer to each of the `chats`, in their order. Blocking.

    The `model` is a job's number, a folder, or a published name. `generation.generate_answers` describes the other
    arguments and the errors.
    """
    named = [parse_model_name(model)]
    kept = check_jobs(session, named)
    extras.require(extras.Extra.SPONSOR)

    def write(source: ExportCandidates | KeptModel | Path | str) -> list[Answer]:
        from hydra_node.models.huggingface.generation import generate_answers  # imports torch

        if isinstance(source, KeptModel):
            source = model_folder(session.config.home, source.number)
        elif not isinstance(source, Path | str):
            source = source.chosen_folder
        return generate_answers(source, chats, max_tokens=max_tokens, temperature=temperature, seed=seed)

    async def run(report: Listener) -> list[Answer]:
        async with open_models(session, named, kept, report) as (_, [source]):
            return await asyncio.to_thread(write, source)

    return session.run(run)
