"""A default job exports a baseline unless training matches it, and that export works without Hydra."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnxruntime
import pandas as pd
import pytest

from hydra_node import Client, Config, HydraError, JobRequest, TrainingOptions, events
from hydra_node.evaluation.baseline import _find_candidates
from hydra_node.evaluation.metrics import Metric, Verdict
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel
from tests.support.data import save_table
from tests.support.model_cards import predictions, run_card_code, run_script
from tests.support.training.pretrained import save_model

# Two tiny steps leave a network as bad as it began.
BARELY = TrainingOptions(steps=2, lr=1e-9)


@pytest.fixture
def seen() -> list[events.Event]:
    return []


@pytest.fixture
def client(tmp_path: Path, seen: list[events.Event]) -> Client:
    return Client(Config(home=tmp_path / "home"), on_event=seen.append, confirm=pytest.fail)


def table(rule, rows: int, seed: int) -> pd.DataFrame:
    random = np.random.default_rng(seed)
    frame = pd.DataFrame(
        {"x": random.normal(size=rows), "y": random.normal(size=rows), "town": random.choice(["n", "s"], rows)}
    )
    return frame.assign(label=rule(frame))


def use_as_default(monkeypatch: pytest.MonkeyPatch, model: Path) -> None:
    monkeypatch.setattr("hydra_node.jobs.planning.drafting.TEXT_MODEL", str(model))


def reviews(rows: int, seed: int, words=("apik", "elek", "biasa")) -> pd.DataFrame:
    random = np.random.default_rng(seed)
    labels = random.integers(3, size=rows)
    filler = ["".join(random.choice(list("bcdfghj"), 9)) for _ in range(rows)]
    texts = [f"{first[:4]} {words[label]} {first[4:]}" for first, label in zip(filler, labels, strict=True)]
    return pd.DataFrame({"text": texts, "label": np.array(["good", "bad", "so-so"])[labels]})


@pytest.mark.parametrize(
    ("rule", "method"),
    [
        (lambda rows: np.where((rows.x > 0) ^ (rows.town == "n"), "yes", "no"), BaselineMethod.BOOSTING),
        (lambda rows: np.select([abs(rows.x) > 1, rows.y > 0], ["far", "up"], "down"), BaselineMethod.BOOSTING),
        (lambda rows: 1000 * (abs(rows.x) > 1) + rows.y, BaselineMethod.BOOSTING),
        (lambda rows: 1000 * rows.x + rows.y, BaselineMethod.LINEAR),
    ],
    ids=["two classes", "three classes", "steps", "line"],
)
def test_a_table_s_free_model_predicts_what_was_reported(client, tmp_path, rule, method) -> None:
    test = table(rule, 100, 2)
    data = save_table(tmp_path / "train.parquet", table(rule, 300, 1))
    exported = client.train_locally(JobRequest(data=data, training=BARELY), tmp_path / "out")
    assert "the baseline wins, and is exported" in exported.message
    assert BaselineModel.read(tmp_path / "out").method is method

    [outcome] = client.evaluate(tmp_path / "out", test=save_table(tmp_path / "test.parquet", test))
    answers = np.array(predictions(tmp_path / "out", test))
    session = onnxruntime.InferenceSession(tmp_path / "out/model.onnx")
    in_onnx, *_ = session.run(None, {name: test[name].to_numpy() for name in ("x", "y", "town")})
    if outcome.metric is Metric.ACCURACY:
        assert outcome.overall.score.value == np.mean(answers == test.label) > 0.85
        assert in_onnx.tolist() == answers.tolist()
    else:
        np.testing.assert_allclose(in_onnx, answers, atol=0.01)
        assert outcome.overall.score.value == pytest.approx(np.mean((answers - test.label) ** 2) ** 0.5, rel=0.01)
        assert outcome.overall.score.value < test.label.std() / 2


@pytest.mark.parametrize("words", [("apik", "elek", "biasa"), ("ጥሩ", "መጥፎ", "መካከለኛ")], ids=["Latin", "Ethiopic"])
def test_n_grams_are_exported_for_a_language_that_the_model_lacks(client, seen, tmp_path, monkeypatch, words) -> None:
    use_as_default(monkeypatch, save_model("bert", tmp_path / "bert"))
    out = tmp_path / "out"
    data = save_table(tmp_path / "train.parquet", reviews(200, 1, words))
    request = JobRequest(data=data, training=BARELY)
    exported = client.train_locally(request, out)

    [plan] = [each for each in seen if isinstance(each, events.Plan)]
    assert len(plan.message.splitlines()) <= 8 and "baseline: character n-grams, accuracy" in plan.message
    assert "training may gain nothing" in seen[seen.index(plan) + 1].message
    assert "the baseline wins, and is exported" in exported.message
    assert "the baseline wins" in (out / "README.md").read_text(encoding="utf-8")
    metrics = json.loads((out / "metrics.json").read_text())
    assert metrics["assessment"]["exports_baseline"]
    assert metrics["after"]["accuracy"] == plan.baseline["score"]["value"] > metrics["trained"]["accuracy"]
    assert {each.suffix for each in out.iterdir()} == {".safetensors", ".json", ".py", ".md"}
    assert run_script(out, f"xx {words[1]}") == "bad"
    assert run_card_code(out, "result = [predict(each) for each in inputs]", words) == ["good", "bad", "so-so"]
    with pytest.raises(HydraError, match="cannot be trained further"):
        client.plan_job(replace(request, model=out), local=True)


def test_frozen_embeddings_are_exported_and_predict_what_was_reported(client, tmp_path, monkeypatch) -> None:
    use_as_default(monkeypatch, save_model("bert", tmp_path / "bert"))
    # The embeddings of a tiny, random model could not beat the n-grams, so those get no text.
    monkeypatch.setattr("hydra_node.evaluation.baseline.text_of", lambda *_: "")
    test = reviews(40, 2)
    data = save_table(tmp_path / "train.parquet", reviews(200, 1))
    client.train_locally(JobRequest(data=data, training=BARELY), tmp_path / "out")
    assert BaselineModel.read(tmp_path / "out").method is BaselineMethod.EMBEDDINGS
    [outcome] = client.evaluate(tmp_path / "out", test=save_table(tmp_path / "test.parquet", test))
    answers = run_card_code(tmp_path / "out", "result = [predict(each) for each in inputs]", list(test.text))
    assert outcome.overall.score.value == np.mean(answers == test.label)

    # peft would import any module that an adapter's config names, such as a script in the same folder.
    (tmp_path / "out" / "adapter_config.json").write_text('{"peft_type": "LORA", "megatron_core": "out.predict"}')
    with pytest.raises(HydraError, match="is an adapter"):
        client.evaluate(tmp_path / "out", test=save_table(tmp_path / "test.parquet", test))


def test_a_named_model_is_exported_and_one_command_shows_that_it_is_worse(client, tmp_path) -> None:
    def rule(rows):
        return np.where(abs(rows.x) > 0.7, "far", "near")

    request = JobRequest(data=save_table(tmp_path / "train.parquet", table(rule, 300, 1)), training=BARELY)
    client.train_locally(request, tmp_path / "free")
    exported = client.train_locally(replace(request, model="mlp"), tmp_path / "named")
    assert "the baseline wins, but you get the model that you asked for" in exported.message
    assert BaselineModel.read(tmp_path / "named") is None
    test = save_table(tmp_path / "test.parquet", table(rule, 200, 2))
    _, named = client.evaluate(tmp_path / "free", tmp_path / "named", test=test)
    assert named.overall.change.verdict is Verdict.WORSE and named.reference == str(tmp_path / "free")


def test_a_classifier_that_knows_only_the_common_class_has_failed(client, tmp_path) -> None:
    rows = table(lambda rows: np.where(np.arange(len(rows)) % 10, "common", "rare"), 400, 1).assign(x=0.0, town="n")
    exported = client.train_locally(
        JobRequest(model="mlp", data=save_table(tmp_path / "train.parquet", rows), training=TrainingOptions(steps=20)),
        tmp_path / "out",
    )
    assert "FAILED: the trained model gives the same answer for every row" in exported.message
    assert "FAILED" in (tmp_path / "out" / "README.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("method", [BaselineMethod.NGRAMS, BaselineMethod.EMBEDDINGS, None])
def test_a_number_is_predicted_from_a_text_as_reported(client, seen, tmp_path, monkeypatch, method) -> None:
    def prices(rows: int, seed: int) -> pd.DataFrame:
        words = ("good", "film", "very") if method is not BaselineMethod.NGRAMS else ("ጥሩ", "መጥፎ", "መካከለኛ")
        counts = np.random.default_rng(seed).multinomial(24, [1 / 3] * 3, rows)
        if method is not BaselineMethod.EMBEDDINGS:  # only a mean over the tokens counts them
            counts = counts == counts.max(axis=1, keepdims=True)
        texts = [f"{' '.join(np.repeat(words, each))} {seed}{row}" for row, each in enumerate(counts)]
        return pd.DataFrame({"text": texts, "score": 5000.5 + 300 * (counts[:, 0] - 1.0 * counts[:, 1])})

    model = save_model("bert", tmp_path / "bert")
    use_as_default(monkeypatch, model)
    if method:
        monkeypatch.setattr(
            "hydra_node.evaluation.baseline._find_candidates",
            lambda *given: [each for each in _find_candidates(*given) if each.method is method],
        )
        monkeypatch.setattr("hydra_node.models.huggingface.warm_start._assign", lambda *_: None)
    training = BARELY if method else TrainingOptions(steps=60, batch=16, lr=2e-3)
    test, out = prices(60, 2), tmp_path / "out"
    client.train_locally(JobRequest(model="auto" if method else model, data=prices(200, 1), training=training), out)
    baseline = BaselineModel.read(out)
    assert (baseline and baseline.method) is method

    [outcome] = client.evaluate(out, test=test)
    answers = np.array(run_card_code(out, "result = [predict(each) for each in inputs]", test.text.tolist()))
    assert outcome.metric is Metric.RMSE
    assert outcome.overall.score.value == pytest.approx(np.mean((answers - test.score) ** 2) ** 0.5, rel=1e-3)
    assert outcome.overall.score.value < test.score.std() / 2
    # Training measures the standardized label, and the assessment runs the export, on the same held-out rows.
    metrics = json.loads((out / "metrics.json").read_text())
    in_training = metrics.get("trained", metrics["after"])["rmse"]
    assert in_training == pytest.approx(metrics["assessment"]["trained"]["value"], rel=0.05)
