"""The last checkpoint never stands in for the best one, if that is lost, damaged or cannot be scored."""

from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node import Client, Config, HydraError, JobRequest, TrainingOptions
from hydra_node.evaluation.curve import CurvePoint, ValidationCurve
from hydra_node.evaluation.results import Validation
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.jobs import local
from hydra_node.jobs.checkpoints import choice
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.runner.checkpoints import KeptCheckpoints
from tests.integration.jobs.test_early_stopping import write_noisy
from tests.support.training.programs import digits_program, digits_spec

LAST = (30, cid_of(b"last"))


@pytest.mark.parametrize("name", ["state-*", "digest-*", "curve.json"])
@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_bytes(file.read_bytes()[:-1] + b"\x55")])
def test_a_local_run_recomputes_what_it_has_lost(tmp_path, monkeypatch, name, damage) -> None:
    client = Client(Config(home=tmp_path / "home"))
    training = TrainingOptions(steps=60, validation_split=0.5)
    request = JobRequest(model="mlp", data=write_noisy(tmp_path / "rows.npz"), training=training, early_stopping=False)
    intact = client.train_locally(request, tmp_path / "intact")
    assert 0 < intact.step < 60

    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        patch.setattr(local, "_export", AsyncMock(side_effect=MemoryError))
        client.train_locally(request, tmp_path / "out")
    [file] = (tmp_path / "home" / "local").glob(f"*/{name}")
    damage(file)
    assert client.train_locally(request, tmp_path / "out").cid == intact.cid


@pytest.fixture
def paid(tmp_path, monkeypatch) -> choice.CheckpointChoice:
    """A settled job whose best checkpoint, of step 10, has been measured but is gone."""
    folder = RunFolder(KeptCheckpoints(tmp_path))
    points = (CurvePoint(10 * index, f"cid-{index}", loss) for index, loss in enumerate([9, 1, 2, 3]))
    folder.save_curve(ValidationCurve(tuple(points), 100))
    monkeypatch.setattr(choice, "open_program", lambda *_: digits_program())
    monkeypatch.setattr(choice, "complete_curve", AsyncMock())
    client = MagicMock(command=lambda text: f"hydra-node {text}")
    spec = digits_spec(steps=30, validation_split=0.1)
    return choice.CheckpointChoice(client, MagicMock(), 1, spec, folder, Validation(), LAST, print, MagicMock())


@pytest.mark.parametrize(
    ("stage", "message"),
    [("recompute_checkpoints", "step 10 is missing or damaged"), ("complete_curve", "cannot tell which checkpoint")],
)
async def test_a_paid_job_stops_with_a_remedy_that_works(paid, monkeypatch, stage, message) -> None:
    monkeypatch.setattr(choice, stage, AsyncMock(side_effect=HydraError("no peer has it")))
    with pytest.raises(HydraError, match=f"{message}.*no peer has it.*hydra-node job export 1 --step 30 --out"):
        await paid.find()
    assert await paid.find(30) == LAST


async def test_a_checkpoint_that_was_damaged_before_its_scoring_is_recomputed(paid, monkeypatch) -> None:
    paid.folder.add_lost([10, 15])
    monkeypatch.setattr(choice, "recompute_checkpoints", recompute := AsyncMock(side_effect=HydraError("enough")))
    with pytest.raises(HydraError, match="enough"):
        await paid.find()
    assert recompute.call_args.kwargs["steps"] == {15}
