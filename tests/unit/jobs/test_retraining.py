"""A next job either repeats the whole training, or goes on quickly from the latest model."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from hydra_node import HydraError, JobRequest, TrainingOptions
from hydra_node.jobs import retraining
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.kept_models import model_folder
from hydra_node.jobs.saved_request import save_request
from hydra_node.models.exported.ctc_decoding import DECODING_FILE
from tests.support.ipfs.datasets import write_files


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A host whose job 2 has tuned adapters, and which can save a job's request and ask for the next one."""
    session, collection = MagicMock(), MagicMock()
    session.config.home, collection.terms.title = tmp_path, "Stories"

    def run_of(_home, _client, number):
        (tmp_path / str(number)).mkdir(exist_ok=True)
        return SimpleNamespace(checkpoints=SimpleNamespace(folder=tmp_path / str(number)))

    def save(number, request):
        save_request(run_of(None, None, number), request)

    def again(number, *, is_quick):
        return retraining.request_again(session, collection, number, tmp_path, "an ID", is_quick=is_quick)

    monkeypatch.setattr(RunFolder, "of_job", run_of)
    monkeypatch.setattr(retraining, "kept_instead_of_job", lambda *_: None)
    monkeypatch.setattr(retraining, "_current_data", lambda *_: ["the data"])
    save(2, JobRequest(data="old data", training=TrainingOptions(lora=8, epochs=3)))
    return SimpleNamespace(save=save, again=again)


def test_quick_jobs_go_on_from_the_latest_model_and_training_again_starts_over(host, tmp_path):
    for number in (2, 4):
        folder = model_folder(tmp_path, number)
        write_files(folder, {DECODING_FILE: b"{}"})
        quick = host.again(number, is_quick=True)
        assert (quick.model, quick.training) == (folder, TrainingOptions(quick=True, epochs=3))
        host.save(number + 2, quick)
    whole = host.again(6, is_quick=False)
    assert (whole.model, whole.training) == ("auto", TrainingOptions(lora=8, epochs=3))


def test_whisper_has_no_quick_job(host, tmp_path):
    write_files(model_folder(tmp_path, 2), {"config.json": b"{}"})
    with pytest.raises(HydraError, match="press “Train again”"):
        host.again(2, is_quick=True)
