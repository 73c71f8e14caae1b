"""Save a trained model as a folder with a model card, or as one file of weights."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra_node.chain.enums import Kind
from hydra_node.compute.exact.weights import Encoding
from hydra_node.compute.inputs import open_program
from hydra_node.datasets import sharded
from hydra_node.errors import InvalidOptionError, UnsupportedModelError
from hydra_node.events import Busy, Listener, ModelExported
from hydra_node.ipfs.disk import atomic_create, require_absent
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models.recipe import WEIGHTS_FILE
from hydra_node.models.saving import read_recipe, save_model
from hydra_node.protocol import settlements
from hydra_node.roles.participant.listing import require_job
from hydra_node.roles.sponsor.jobs.evaluate import records, wording
from hydra_node.roles.sponsor.jobs.evaluate.records import Metrics
from hydra_node.roles.sponsor.jobs.evaluate.results import Outcome
from hydra_node.roles.sponsor.jobs.evaluate.validation import describe_stages
from hydra_node.roles.sponsor.jobs.model_card import render_card
from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel, find_model, read_trained
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.system import filesystem

if TYPE_CHECKING:
    from torch import nn


async def write_model(
    ipfs: IpfsClient, trained: TrainedModel, path: Path, outcome: Outcome | None, metrics: Metrics
) -> None:
    """Atomically create a .safetensors file, or else a folder whose card has these results."""
    with atomic_create(path) as temporary:
        if path.suffix == ".safetensors":
            await asyncio.to_thread(write_file, ipfs, trained, temporary)
        else:
            await asyncio.to_thread(write_folder, ipfs, trained, temporary, wording.for_card(outcome), metrics)


def write_file(ipfs: IpfsClient, trained: TrainedModel, file: Path) -> None:
    """Write only the weights, as one safetensors file. Blocking."""
    with filesystem.scratch_folder(".hydra-", file.parent) as folder:
        program = open_program(ipfs, trained.spec)
        save_model(program, read_trained(ipfs, trained, program), folder, is_own=trained.is_own)
        filesystem.replace(folder / WEIGHTS_FILE, file)


def write_folder(
    ipfs: IpfsClient, trained: TrainedModel, folder: Path, test_results: str = "", metrics: Metrics | None = None
) -> None:
    """Write the model and a model card into a new folder, without running the model. Blocking.

    Args:
        ipfs: Provides the job's files.
        trained: The result of `find_model`.
        folder: The folder to create.
        test_results: A further section of the card, in Markdown.
        metrics: An earlier result of `measure`, for the card and for metrics.json.

    Raises:
        StorageError: No peer provides the weights, the checkpoint or the dataset's license.
        InsufficientMemoryError: The model does not fit in memory.
    """
    program = open_program(ipfs, trained.spec)
    data_license = sharded.open_dataset(ipfs, Cid.parse(trained.spec.dataset)).license_name
    folder.mkdir()
    save_model(program, read_trained(ipfs, trained, program), folder, is_own=trained.is_own)
    has_8_bits = Encoding.INT8 in program.manifest.encodings.values()
    card = render_card(
        trained, read_recipe(program), data_license, metrics or {}, has_8_bits=has_8_bits, test_results=test_results
    )
    (folder / "README.md").write_text(card, encoding="utf-8", newline="\n")
    if metrics:
        (folder / "metrics.json").write_text(json.dumps(metrics, indent=2), encoding="utf-8", newline="\n")


def check_destination(path: Path) -> None:
    """Raise a HydraError unless a model can be exported to `path`."""
    if not path.absolute().parent.is_dir():
        raise InvalidOptionError(f"directory {path.parent} does not exist", remedy="create it, or choose another")
    require_absent(path)


def export_model(session: Session, number: int, path: Path, planned: bytes | None = None) -> ModelExported:
    """Save a job's model. That needs no sandbox if this process has `planned` the spec with this digest."""
    check_destination(path)
    client = session.reader
    require_job(client, number, Kind.TRAINING)
    home = session.config.home
    has_card = path.suffix != ".safetensors"

    async def download(report: Listener) -> ModelExported:
        report(Busy("waiting for the model's download"))
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(client, host.ipfs, number)
            trained = trained._replace(is_own=trained.spec.digest() == planned)
            outcome = records.load_outcome(home, str(trained.checkpoint))
            metrics = records.load_metrics(home, str(trained.checkpoint))
            what = f"job {number}'s dataset, whose license the card states,"
            with settlements.fetching_result(client.history, number, what, ", or use --out FILE.safetensors"):
                await write_model(host.ipfs, trained, path, outcome, metrics)
        lines = [f"{path}: the model of job {number}, {trained.checkpoint}", *describe_stages(metrics)]
        if outcome:
            lines.append(wording.headline(outcome))
        elif has_card and records.load_holdout(home, trained.spec.digest()):
            lines.append(f"for a card with the results by group, first run: hydra-node job evaluate {number}")
        elif trained.spec.validation_split and not metrics:
            lines.append(f"to see what it has learned, run: hydra-node job evaluate {number} --validation")
        exported = ModelExported("\n".join(lines), str(trained.checkpoint), str(path), metrics, job=number)
        report(exported)
        return exported

    return session.run(download)


def load_into(session: Session, number: int, model: nn.Module) -> None:
    """Copy a job's trained parameters into a module. If it lacks one, raise UnsupportedModelError and copy none."""
    import torch

    client = session.reader
    client.history.refresh()

    async def fetch(_report: Listener) -> Mapping[str, Any]:
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(client, host.ipfs, number)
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
