"""Save a trained model as a folder with a model card, or as one file of weights."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.chain.enums import Kind
from hydra_node.compute.engine.program import Program
from hydra_node.compute.exact.weights import Encoding
from hydra_node.compute.inputs import open_program
from hydra_node.errors import InvalidOptionError, UnsupportedModelError
from hydra_node.events import Busy, Listener, ModelExported
from hydra_node.ipfs.disk import atomic_create, atomic_write, require_absent
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.exported import data_terms
from hydra_node.models.exported.script import SCRIPT_FILE, script_command, write_script
from hydra_node.models.recipe import WEIGHTS_FILE, NetworkRecipe
from hydra_node.models.saving import read_recipe, save_model
from hydra_node.protocol import settlements
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.jobs.evaluate import records, wording
from hydra_node.roles.sponsor.jobs.evaluate.results import Outcome
from hydra_node.roles.sponsor.jobs.model_card import render_card
from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel, find_model, read_trained
from hydra_node.roles.sponsor.jobs.validation.wording import describe_results
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system import filesystem

if TYPE_CHECKING:
    from torch import nn

CARD_FILE = "README.md"


async def write_model(ipfs: IpfsClient, trained: TrainedModel, path: Path, outcome: Outcome | None) -> None:
    """Atomically create a .safetensors file, or else a folder whose card has these results."""
    with atomic_create(path) as temporary:
        if path.suffix == ".safetensors":
            await asyncio.to_thread(write_file, ipfs, trained, temporary)
        else:
            await asyncio.to_thread(write_folder, ipfs, trained, temporary, wording.for_card(outcome))


def write_file(ipfs: IpfsClient, trained: TrainedModel, file: Path) -> None:
    """Write only the weights, as one safetensors file. Blocking."""
    with filesystem.scratch_folder(".hydra-", file.parent) as folder:
        program = open_program(ipfs, trained.spec)
        save_model(program, read_trained(ipfs, trained, program), folder, is_own=trained.is_own)
        filesystem.replace(folder / WEIGHTS_FILE, file)


def write_folder(ipfs: IpfsClient, trained: TrainedModel, folder: Path, test_results: str = "") -> None:
    """Write the model, its card and its script into a new folder, without running the model. Blocking.

    Args:
        ipfs: Provides the job's files.
        trained: The result of `find_model`.
        folder: The folder to create.
        test_results: A further section of the card, in Markdown.

    Raises:
        StorageError: No peer provides the weights or the checkpoint.
        InsufficientMemoryError: The model does not fit in memory.
    """
    program = open_program(ipfs, trained.spec)
    card = _card(program, trained, test_results)
    folder.mkdir()
    save_model(program, read_trained(ipfs, trained, program), folder, is_own=trained.is_own)
    recipe = read_recipe(program)
    write_script(folder, recipe)
    if isinstance(recipe, NetworkRecipe):
        from hydra_node.models.exported.onnx_model import write_onnx  # the base installation lacks onnx

        write_onnx(folder)
    (folder / CARD_FILE).write_bytes(card)
    data_terms.save(folder, trained.spec.provenance.data_terms)
    if trained.metrics:
        (folder / "metrics.json").write_text(json.dumps(trained.metrics, indent=2), encoding="utf-8", newline="\n")


def _card(program: Program, trained: TrainedModel, test_results: str) -> bytes:
    has_8_bits = Encoding.INT8 in program.manifest.encodings.values()
    card = render_card(trained, read_recipe(program), has_8_bits=has_8_bits, test_results=test_results)
    return card.encode()


def describe_export(trained: TrainedModel, path: Path, *further: str) -> ModelExported:
    """Return the event that says what was saved and how good it is, with `further` lines."""
    checkpoint = str(trained.checkpoint)
    origin = f"job {trained.job_id}" if trained.job_id else "this run"
    steps = f"step {trained.step:,} of {trained.spec.steps * trained.spec.inner_steps:,}"
    caveat = "" if trained.is_final else " (not final)"
    headline = f"{path}: the model of {origin} at {steps}{caveat}, {checkpoint}"
    lines = [headline, *describe_results(trained.curve, checkpoint), *further]
    if (path / SCRIPT_FILE).exists():
        lines.append(f"to try the model, run: {script_command(path)}")
    text = "\n".join(lines)
    return ModelExported(
        text, checkpoint, str(path), trained.metrics, trained.step, trained.is_final, job=trained.job_id
    )


def check_destination(path: Path) -> None:
    """Raise a HydraError unless a model can be exported to `path`."""
    if not path.absolute().parent.is_dir():
        raise InvalidOptionError(f"directory {path.parent} does not exist", remedy="create it, or choose another")
    require_absent(path)


def export_model(session: Session, number: int, path: Path, step: int | None = None) -> ModelExported:
    """Save a job's best checkpoint, or the one after `step` optimizer steps. See `Job.export`."""
    check_destination(path)
    client = session.reader
    require_job(client, number, Kind.TRAINING)

    async def download(report: Listener) -> ModelExported:
        report(Busy("waiting for the model"))
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(client, host.ipfs, session.config.home, number, step)
            return await export_found(session, host.ipfs, trained, path, report)

    return session.run(download)


async def export_found(
    session: Session, ipfs: IpfsClient, trained: TrainedModel, path: Path, report: Listener
) -> ModelExported:
    """Save a result of `find_model`, with its latest results on a test set, and report that."""
    number = trained.job_id
    assert number is not None
    home = session.config.home
    outcome = records.load_outcome(home, str(trained.checkpoint))
    with settlements.fetching_result(session.reader.history, number, f"the model of job {number}"):
        await write_model(ipfs, trained, path, outcome)

    lines = []
    has_card = path.suffix != ".safetensors"
    is_default = trained.curve.best is None or trained.step == trained.curve.best.step  # which `job evaluate` takes
    if outcome:
        lines.append(wording.headline(outcome))
    elif is_default and has_card and records.load_holdout(home, trained.spec.digest()):
        lines.append(f"for a card with the results by group, first run: hydra-node job evaluate {number}")
    elif trained.spec.validation_split and not trained.metrics:
        lines.append(f"to see what it has learned, run: hydra-node job evaluate {number} --validation")
    exported = describe_export(trained, path, *lines)
    report(exported)
    return exported


def rewrite_card(home: Path, ipfs: IpfsClient, trained: TrainedModel, folder: Path) -> None:
    """Replace the card in an earlier export of the same checkpoint. Blocking."""
    test_results = wording.for_card(records.load_outcome(home, str(trained.checkpoint)))
    with atomic_write(folder / CARD_FILE) as file:
        file.write(_card(open_program(ipfs, trained.spec), trained, test_results))


def load_into(session: Session, number: int, model: nn.Module) -> None:
    """Copy a job's trained parameters into a module. If it lacks one, raise UnsupportedModelError and copy none."""
    import torch

    client = session.reader
    client.history.refresh()

    async def fetch(_report: Listener) -> Mapping[str, Any]:
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(client, host.ipfs, session.config.home, number)
            program = await asyncio.to_thread(open_program, host.ipfs, trained.spec)
            return program.unflatten(await asyncio.to_thread(read_trained, host.ipfs, trained, program))

    weights = session.run(fetch)
    parameters = dict(model.named_parameters())
    for name, weight in weights.items():
        if name not in parameters or parameters[name].shape != weight.shape:
            raise UnsupportedModelError(
                f"job {number} trained {name!r} of shape {list(weight.shape)}, which this module does not have",
                remedy="build the module as it was when the job was created",
            )
    with torch.no_grad():
        for name, weight in weights.items():
            parameters[name].copy_(torch.from_numpy(weight))
