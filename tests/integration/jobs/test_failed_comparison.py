"""If the trained model cannot be compared with its baseline, the known scores decide, or the export stops."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from hydra_node import Client, Config, HydraError, JobRequest, TrainingOptions
from hydra_node.evaluation import assessment
from hydra_node.evaluation.curve import CurvePoint, ValidationCurve
from hydra_node.evaluation.metrics import Estimate, Metric
from hydra_node.evaluation.results import Baseline, Validation
from hydra_node.jobs.candidates import ExportCandidates
from tests.integration.jobs.test_baselines import BARELY, table
from tests.support.data import save_table

RULES = {"classes": lambda rows: np.where(rows.x * rows.y > 0, "a", "b"), "numbers": lambda rows: 9 * rows.x + rows.y}


@pytest.fixture
def client(tmp_path: Path) -> Client:
    return Client(Config(home=tmp_path / "home"))


def request_for(kind: str, folder: Path) -> JobRequest:
    return JobRequest(data=save_table(folder / "rows.parquet", table(RULES[kind], 300, 1)), training=BARELY)


def fail_with(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    def fail(_self: ExportCandidates) -> None:
        raise error

    monkeypatch.setattr(ExportCandidates, "_assess", fail)


@pytest.mark.parametrize(
    ("kind", "error", "cause"),
    [
        ("classes", HydraError("a block is missing"), "a block is missing"),
        ("numbers", OSError(28, "No space left on device", "/home/ama/x"), "No space left on device"),
        ("classes", MemoryError(), "MemoryError"),
    ],
)
def test_the_better_model_is_exported_and_everything_says_why(client, tmp_path, monkeypatch, kind, error, cause):
    fail_with(monkeypatch, error)
    out = tmp_path / "out"
    exported = client.train_locally(request_for(kind, tmp_path), out)
    assert (out / "baseline.safetensors").exists() and not (out / "model.safetensors").exists()
    found = json.loads((out / "metrics.json").read_text())["assessment"]
    assert found["exports_baseline"]
    for text in (exported.message, (out / "README.md").read_text(encoding="utf-8"), found["caveats"][0]):
        assert f"the comparison with the baseline has failed ({cause}" in text and "/home/ama" not in text


def test_a_named_model_is_still_exported(client, tmp_path, monkeypatch) -> None:
    fail_with(monkeypatch, HydraError("a block is missing"))
    exported = client.train_locally(replace(request_for("classes", tmp_path), model="mlp"), tmp_path / "out")
    assert (tmp_path / "out" / "model.safetensors").exists()
    assert "but you get the model that you asked for" in exported.message and "has failed" in exported.message


def test_without_any_score_the_export_stops_and_both_remedies_work(client, tmp_path, monkeypatch) -> None:
    request = replace(request_for("classes", tmp_path), training=TrainingOptions(steps=2))
    with monkeypatch.context() as patch:
        fail_with(patch, HydraError("a block is missing"))
        patch.setattr(assessment, "assess_by_curve", lambda *_: None)
        with pytest.raises(HydraError, match=r"a block is missing.*repeat the command.*\.safetensors"):
            client.train_locally(request, tmp_path / "out")
        assert not (tmp_path / "out").exists()
        client.train_locally(request, tmp_path / "weights.safetensors")
    assert client.train_locally(request, tmp_path / "out").assessment["exports_baseline"]


@pytest.mark.parametrize(
    ("metric", "trained", "rival", "prefers_baseline"),
    [
        (Metric.ACCURACY, 0.9, 0.8, False),
        (Metric.ACCURACY, 0.8, 0.8, True),
        (Metric.ACCURACY, 0.7, 0.8, True),
        (Metric.RMSE, 0.7, 0.8, False),
        (Metric.RMSE, 0.9, 0.8, True),
        (Metric.LOSS, 0.7, 0.8, False),
        (Metric.LOSS, 0.9, 0.8, True),
    ],
)
def test_the_better_of_the_known_scores_wins(metric, trained, rival, prefers_baseline) -> None:
    def point(step: int, score: float) -> CurvePoint:
        return CurvePoint(step, f"cid-{step}", **{"loss": 1.0, metric.name.lower(): score})

    score = Estimate(rival, None, None, 50)
    baseline = None if metric is Metric.LOSS else Baseline(method="m", metric=metric, score=score, held_out=score)
    curve = ValidationCurve((point(0, 0.0 if baseline else rival), point(9, trained)), 50)
    validation = Validation(baseline=baseline)
    assert assessment.assess_by_curve(validation, curve, "cid-9", "why").prefers_baseline == prefers_baseline
    assert assessment.assess_by_curve(validation, curve, "unmeasured", "why") is None
