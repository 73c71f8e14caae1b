"""An attacker who has taken over any role's sandbox gets no further. Each child first does its role's real work."""

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from hydra_node.compute.engine.workload import WorkerOptions
from hydra_node.datasets.items import pack
from hydra_node.gateway.compute import sandboxed as gateway
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import StorageError
from hydra_node.models import saving
from hydra_node.models.recipe import Task, TransformersRecipe
from hydra_node.protocol.campaigns.policy import CampaignPolicy, PinnedModel
from hydra_node.protocol.scoring_models import catalog
from hydra_node.runner.sandbox import JobSandbox
from hydra_node.system.sandbox.process import call_once
from hydra_validator.audit import sandboxed as audit
from hydra_validator.campaign import sandboxed as campaign
from hydra_validator.committee.scheduler import SandboxScheduler
from hydra_validator.scoring.feature_store import PIECE
from tests.support import escapes
from tests.support.escapes import Targets
from tests.support.exact import fake_cards
from tests.support.exact.opencl import DEVICE, require_opencl
from tests.support.validator.recorded_job import RecordedJob, recorded_job
from tests.support.validator.scripted_swarm import DATA
from tests.support.validator.tiny_models import PHOTOS, TEXTS, random_items, save_models

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux confines a sandbox")


@pytest.fixture
def targets() -> Iterator[Targets]:
    with escapes.decoys() as decoys:
        yield decoys


@pytest.fixture
def job(targets: Targets) -> Iterator[RecordedJob]:
    with recorded_job(Path(targets.folder)) as made:  # so the node's folder holds the wallet
        yield made


@pytest.mark.parametrize("device", [pytest.param("cpu", marks=pytest.mark.smoke), DEVICE])
def test_the_sandbox_of_trainers_gateways_and_verifiers(job: RecordedJob, targets: Targets, device: str) -> None:
    if device == DEVICE:
        require_opencl()
    batch = DATA.draw_first(job.job.spec, 4)
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, WorkerOptions(device=device, threads=2))
        assert model.gradient(batch).vector.tobytes() == job.model.gradient(batch).vector.tobytes()
        assert model.device == device
        sandbox.read(partial(gateway.prepare_download))
        assert sandbox.read(partial(escapes.compiled_here)) == []

        assert sandbox.read(partial(escapes.attempt, targets)) == []
        with pytest.raises(StorageError, match="may not read"):
            sandbox.read(partial(escapes.read_block, job.add(b"another job's data")))
        with pytest.raises(StorageError, match="may not write"):
            sandbox.read(partial(escapes.keep, "forever"))


def test_the_sandbox_for_cuda(job: RecordedJob, targets: Targets, monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    fake_cards.install_in_sandboxes(monkeypatch, tmp_path, fake_cards.FakeCard())
    with JobSandbox() as sandbox:
        model, _ = sandbox.open(job.ipfs, job.job.spec, WorkerOptions(device="cuda:0"))
        assert model.gradient(DATA.draw_first(job.job.spec, 4)).vector.any() and model.device == "cuda:0"
        assert sandbox.read(partial(escapes.attempt, targets)) == []
        assert sandbox.read(partial(escapes.fork)) == 0


def test_an_export_holds_no_code(job: RecordedJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The model card has its reader import transformers in the exported folder, outside any sandbox."""
    monkeypatch.setattr(saving, "read_recipe", lambda _: TransformersRecipe(task=next(iter(Task))))
    monkeypatch.setattr(saving, "start_in_advance", lambda *_: None)
    monkeypatch.setattr(saving, "_rebuild", escapes.plant_modules)
    folder = tmp_path / "export"
    folder.mkdir()
    saving.save_model(job.job.program, job.model.parameters, folder)
    assert [each.name for each in folder.rglob("*")] == ["config.json"]


async def test_the_sandboxes_of_an_audit(job: RecordedJob, targets: Targets) -> None:
    resources = job.resources
    await resources.compute("the model", partial(audit.measure, resources.settings))
    await resources.follow("the inputs", partial(audit.prepare, resources.settings))
    foreign = job.add(b"another job's data")
    for run in (resources.compute, resources.follow):
        assert await run("kernels", partial(escapes.compiled_here)) == []
        assert await run("escapes", partial(escapes.attempt, targets)) == []
        with pytest.raises(StorageError, match="may not read"):
            await run("blocks", partial(escapes.read_block, foreign))
        with pytest.raises(StorageError, match="may not link"):
            await run("blocks", partial(escapes.keep, f"{resources.tag}/file", foreign))
        with pytest.raises(StorageError, match="may not pin"):
            await run("blocks", partial(escapes.keep, f"{resources.tag}0/file"))
        await run("blocks", partial(escapes.keep, f"{resources.tag}/file"))
        assert tags.discard(resources.services.host.store, f"{resources.tag}/file".__eq__)


@pytest.mark.parametrize(
    ("view", "kinds", "count"),
    [(TEXTS, {"encoder": "bert", "language": "gpt2"}, PIECE + 1), (PHOTOS, {"encoder": "vit"}, 20)],
)
async def test_the_sandbox_of_a_campaign(
    job: RecordedJob, targets: Targets, monkeypatch, tmp_path, *, view, kinds, count
):
    save_models(tmp_path)
    models = {}
    for role, kind in kinds.items():
        files = {name: path.read_bytes() for name, path in catalog.in_folder(tmp_path / kind).items()}
        monkeypatch.setenv(catalog.VARIABLE, catalog._digest(role, files), prepend=",")
        cids = {name: job.add(data) for name, data in files.items()}
        models[role] = PinnedModel(name=kind, files=cids, size=sum(map(len, files.values())))
    items = random_items(view, 60 + count, np.random.default_rng(0))
    policy = CampaignPolicy(
        price_wei=1,
        title="data",
        columns=view.columns,
        reference=job.add(pack(items[:60])),
        license="CC0-1.0",
        consent="I agree.",
        max_items=count,
        models=models,
    )
    submissions = [campaign.StoredSubmission(1, "ann", job.add(pack(items[60:])), count)]
    scheduler = SandboxScheduler()
    scoring = campaign.SandboxedScoring(scheduler, 1, policy, job.ipfs, tmp_path / "features")
    await scoring.count_reference()
    await scoring.run_trial()
    confined = await scoring.score(submissions, 0)

    grant = scoring.caching_grant
    assert await scheduler.run("kernels", partial(escapes.compiled_here), scheduler.limits(0), grant) == []
    assert call_once(partial(escapes.attempt, targets), scheduler.limits(0), grant) == []
    monkeypatch.setattr(campaign, "PipedClient", lambda: job.ipfs)
    assert confined == campaign.score(policy, submissions, 0, str(tmp_path / "empty"))
