"""The job that follows a stopped one has its options, and does what was left of its schedule."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hydra_node import JobRequest, TrainingOptions
from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.bindings.structs import JobTerms
from hydra_node.evaluation.results import Validation
from hydra_node.jobs import records
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.follow_up import _pass_on_baseline, remaining_request
from hydra_node.jobs.request import PaymentOptions
from hydra_node.jobs.saved_request import load_request, save_request
from hydra_node.models.recipe import Task
from hydra_node.runner.checkpoints import KeptCheckpoints
from tests.support.events import FakeHistory
from tests.support.training.digits import digits_spec

REQUEST = JobRequest(
    data="campaign:1",
    training=TrainingOptions(epochs=3, task=Task.TEXT_CLASSIFICATION, min_trainers=1),
    trainers=["0xAda"],
    reward=500,
    early_stopping=False,
    payment=PaymentOptions(audit_rate=1),
    spec={"codec": "int8", "optimizer": {"lr": 0.4, "weight_decay": 0}},
)


def test_a_saved_request_keeps_all_but_the_data_and_finds_its_model_from_anywhere(tmp_path, monkeypatch):
    run = RunFolder(KeptCheckpoints(tmp_path / "run"))
    assert load_request(run, "bafy") is None
    monkeypatch.chdir(tmp_path)
    for name in ("auto", "base"):
        Path(name).mkdir()
    save_request(run, replace(REQUEST, test="test.csv", license_name="MIT"))
    assert load_request(run, "bafy") == replace(REQUEST, data="bafy")
    save_request(run, replace(REQUEST, model="base"))
    assert load_request(run, "bafy").model == str(tmp_path.resolve() / "base")


@pytest.mark.parametrize(
    ("schedule", "done", "lr"),
    [("constant", 75, 0.4), ("linear", 75, 0.1), ("trapezoid", 25, 0.4), ("trapezoid", 75, 0.2)],
)
def test_the_new_job_takes_the_remaining_steps_from_the_rate_that_was_reached(schedule, done, lr):
    spec = digits_spec(steps=100, global_batch=24, seed=1, optimizer={"name": "adamw", "lr": 0.4, "schedule": schedule})
    rest = remaining_request(REQUEST, spec, done, Path("last"))
    training = replace(REQUEST.training, epochs=None, steps=100 - done, batch=24, lr=lr, seed=2)
    overrides = {"codec": "int8", "optimizer": {"weight_decay": 0}}
    assert rest == replace(REQUEST, model=Path("last"), training=training, spec=overrides)


def test_a_model_that_began_without_weights_gets_no_adapters():
    spec = digits_spec(steps=100, provenance={"model": "small", "description": "small (causal-lm, from scratch)"})
    assert remaining_request(REQUEST, spec, 10, Path("last")).training.lora == 0


@pytest.mark.parametrize("was_named", [False, True])
def test_the_new_job_may_export_its_baseline_only_if_the_stopped_one_could(tmp_path, monkeypatch, was_named):
    session = MagicMock(config=MagicMock(home=tmp_path), signer=MagicMock(history=FakeHistory()))
    runs = {number: RunFolder(KeptCheckpoints(tmp_path / str(number))) for number in (1, 2)}
    monkeypatch.setattr(RunFolder, "of_job", lambda _home, _client, number: runs[number])
    for number, run in runs.items():
        session.signer.history.emit(JobOpened, job_id=number, terms=JobTerms(bytes([number]), "", 1, 1, 1, 1))
        records.save_own_job(tmp_path, bytes([number]), Validation(may_export_baseline=number == 1))
        if was_named or number == 2:
            run.set_named_model()
    _pass_on_baseline(session, 1, 2)
    assert records.load_own_job(tmp_path, bytes([2])).may_export_baseline != was_named
    assert runs[2].has_named_model() == was_named
