"""A trainer downloads a base model once, and keeps it only while no job needs the space."""

import asyncio
from pathlib import Path

import numpy as np
import pytest

from harness.planning import store_program
from hydra_node.compute.inputs import input_bytes, open_program
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.models.compiler import draft_model
from hydra_node.models.options import TrainingOptions
from hydra_node.p2p.host import Host
from hydra_node.protocol.jobs.job_files import pin, pin_inputs
from hydra_node.runner import disk
from tests.support.training.pretrained import save_model

pytestmark = pytest.mark.slow

MODEL_BYTES = 100_000


@pytest.fixture(autouse=True)
def small_models(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "MIN_CACHED_BYTES", MODEL_BYTES)


async def test_the_next_job_on_a_base_model_downloads_none_of_its_weights(tmp_path: Path) -> None:
    base = save_model("llama", tmp_path / "base", hidden_size=64, vocab_size=32_768)

    def create(sponsor: Host, text: str, rank: int):
        rows = [{"text": f"{text} {number}"} for number in range(8)]
        data = sharded.write(sponsor.ipfs, [Column("text", "text")], rows, license_name="MIT")
        options = TrainingOptions(lora=rank, steps=2, batch=2)
        spec = store_program(sponsor.ipfs, draft_model(sponsor.ipfs, str(base), data, options, print), options)
        pin_inputs(sponsor.ipfs, spec)
        return spec

    def take(trainer: Host, spec, job: int) -> tuple[int, int]:
        """Return the bytes that the trainer expected to download, and those that it did."""
        before = trainer.store.usage().size
        expected = disk.Inputs.of(spec, input_bytes(trainer.ipfs, spec)).missing_bytes(trainer.store)
        pin_inputs(trainer.ipfs, spec, f"training/{job}")
        open_program(trainer.ipfs, spec).read_frozen()
        downloaded = trainer.store.usage().size - before
        disk.discard_job(trainer.store, tmp_path / "training", job)
        trainer.store.gc()
        assert not trainer.store.has(Cid.parse(spec.dataset)) and not trainer.store.has(Cid.parse(spec.program))
        return expected, downloaded

    async with (
        Host.start(tmp_path / "sponsor") as sponsor,
        Host.start(tmp_path / "trainer", bootstrap=[str(sponsor.address)]) as trainer,
    ):
        first = await asyncio.to_thread(create, sponsor, "one", 2)
        second = await asyncio.to_thread(create, sponsor, "another, longer text", 4)
        assert min(await asyncio.to_thread(take, trainer, first, 1)) > first.frozen_bytes
        assert max(await asyncio.to_thread(take, trainer, second, 2)) < 0.1 * second.frozen_bytes


def add_job(host: Host, folder: Path, job: int, model: int) -> disk.Inputs:
    """Store a program with the weights of one of several base models."""
    program = folder / f"program-{job}"
    program.mkdir()
    (program / "program.json").write_text(str(job))
    (program / "frozen-00000.bin").write_bytes(np.random.default_rng(model).bytes(MODEL_BYTES))
    return disk.Inputs(host.ipfs.add(program, pin=False), host.ipfs.add(b"data"), MODEL_BYTES)


def settle_jobs(host: Host, folder: Path, models: list[int]) -> None:
    for job, model in enumerate(models):
        pin(host.ipfs, add_job(host, folder, job, model).program, 2 * MODEL_BYTES, f"training/{job}", "program")
        disk.discard_job(host.store, folder, job)


def stored_models(host: Host) -> list[int]:
    weights = (np.random.default_rng(model).bytes(MODEL_BYTES) for model in range(3))
    return [model for model, each in enumerate(weights) if host.store.has(unixfs.cid_of(each))]


async def test_only_the_latest_two_base_models_are_kept(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "node") as host:
        await asyncio.to_thread(settle_jobs, host, tmp_path, [0, 1, 0, 2, 2])
        assert stored_models(host) == [0, 2]


async def test_a_job_evicts_other_base_models_and_needs_no_room_for_its_own(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "node") as host:
        await asyncio.to_thread(settle_jobs, host, tmp_path, [0, 1])
        inputs = await asyncio.to_thread(add_job, host, tmp_path, 7, 0)
        host.store.read_quota = lambda: int(2.5 * MODEL_BYTES)
        disk.require_room(host.store, MODEL_BYTES, inputs)
        assert stored_models(host) == [0, 1]
        disk.require_room(host.store, 2 * MODEL_BYTES, inputs)
        assert stored_models(host) == [0]
        with pytest.raises(HydraError, match="disk_limit"):
            disk.require_room(host.store, 3 * MODEL_BYTES, inputs)
