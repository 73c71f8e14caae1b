"""What a default `mlp` job makes of a table."""

import re

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.ensemble import HistGradientBoostingClassifier

from hydra_node import Client, Config, JobRequest, events
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.evaluation import outcome_text
from hydra_node.evaluation.baseline import fit_baseline
from hydra_node.jobs.local import plan_locally
from hydra_node.models.compiler import draft_model
from hydra_node.models.exported.baseline_model import BaselineMethod
from hydra_node.models.options import TrainingOptions
from tests.support.data import save_table
from tests.support.model_cards import predictions


def train(tmp_path, data, **request):
    file = save_table(tmp_path / "train.parquet", data)
    seen = []
    client = Client(Config(home=tmp_path / "home"), on_event=seen.append)
    return client.train_locally(JobRequest(model="mlp", data=file, **request), tmp_path / "out"), seen


@pytest.mark.slow
def test_thresholds_among_skewed_and_irrelevant_columns_are_learned_as_by_boosting(tmp_path):
    table = pd.DataFrame(np.random.default_rng(0).lognormal(sigma=2, size=(3000, 20))).add_prefix("x")
    labels = np.where((table.x0 > 2) ^ table.x1.between(0.3, 6), "yes", "no")
    train(tmp_path, data=table.assign(label=labels)[:1000])
    free = HistGradientBoostingClassifier().fit(table[:1000], labels[:1000]).score(table[1000:], labels[1000:])
    assert np.mean(labels[1000:] == predictions(tmp_path / "out", table[1000:])) >= free - 0.02


@pytest.mark.slow
def test_a_number_is_predicted_in_its_unit_despite_gaps_and_new_categories(tmp_path):
    random = np.random.default_rng(0)
    homes = pd.DataFrame({"area": random.uniform(50, 150, 400), "town": random.choice(["Ayr", "Ely"], 400)})
    homes["label"] = 2000 * homes.area + 50_000 * (homes.town == "Ely") + random.normal(0, 5000, 400)
    test = homes[300:].copy()
    test.loc[300, ["area", "town"]] = None, "Rye"
    exported, seen = train(tmp_path, data=homes[:300])

    with pytest.warns(match="'town': 1 unknown.*Rye"):
        predicted = predictions(tmp_path / "out", test)
    assert predicted[0] == pytest.approx(225_000, abs=25_000)
    client = Client(Config(home=tmp_path / "home"))
    [outcome] = client.evaluate(tmp_path / "out", test=save_table(tmp_path / "test.parquet", test), group_by=["town"])
    error = np.sqrt(np.mean((test.label - predicted) ** 2))
    assert outcome.overall.score.value == pytest.approx(error, rel=1e-3)
    assert 3000 < exported.metrics["after"]["rmse"] < 9000
    [plan] = (each for each in seen if isinstance(each, events.Plan))
    assert re.search(r"baseline: .*, root mean squared error .* on 300 rows", plan.message)
    assert re.search(r"baseline, cross-validated: .*, root mean squared error", exported.message)
    card = (tmp_path / "out" / "README.md").read_text()
    assert "trained model: root mean squared error" in card
    assert "| root mean squared error |" in outcome_text.format_for_card(outcome)


@pytest.mark.slow
def test_a_noisy_table_is_not_memorized(tmp_path):
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.normal(size=(3000, 8))).add_prefix("x")
    labels = np.where(table.x0 + random.logistic(size=3000) > 0, "pass", "fail")
    labels[0] = "absent"  # a class of which no part can be held out
    train(tmp_path, data=table.assign(label=labels)[:400])
    free = HistGradientBoostingClassifier().fit(table[:400], labels[:400]).score(table[400:], labels[400:])
    assert np.mean(labels[400:] == predictions(tmp_path / "out", table[400:])) >= free + 0.02


def draft_with_baseline(ipfs, model, columns, rows):
    data = sharded.write(ipfs, columns, rows, license_name="none")
    drafted = draft_model(ipfs, model, data, TrainingOptions(), print)
    return drafted, fit_baseline(sharded.open_dataset(ipfs, data), drafted, drafted.recipe).summary


def test_held_out_rows_do_not_change_the_initial_model(ipfs):
    columns = [Column("x", "number"), Column("label", "number", "label")]

    def draft(values):
        rows = [{"x": value, "label": abs(value)} for value in values.tolist()]
        return draft_with_baseline(ipfs, "mlp", columns, rows)

    values = np.arange(60.0)
    first, first_baseline = draft(values)
    # A row's input decides its side, so the held-out rows are replaced by distant ones that are held out too.
    distant = -np.arange(1000.0, 1200.0)
    held_out = first.split.validation
    values[held_out] = distant[draft(distant)[0].split.validation[: len(held_out)]]
    second, second_baseline = draft(values)
    torch.testing.assert_close(first.module.state_dict(), second.module.state_dict(), rtol=0, atol=0)
    assert first.recipe == second.recipe
    assert first_baseline.held_out.value < 20 and second_baseline.held_out.value > 900


def test_the_baseline_for_images_is_a_linear_model(ipfs):
    columns = [Column("x", "array", shape=(2, 2), dtype="float32"), Column("label", "category", "label", ("a", "b"))]
    rows = [{"x": np.full((2, 2), n % 2 + n / 1000, np.float32), "label": n % 2} for n in range(40)]
    _, baseline = draft_with_baseline(ipfs, "cnn", columns, rows)
    assert (baseline.score.value, baseline.method, baseline.score.rows) == (1, BaselineMethod.LINEAR, 40)


@pytest.mark.slow
def test_a_local_plan_may_read_coordinates(tmp_path):
    rows = "".join(f"{n},48.{n}123,{'ab'[n % 2]}\n" for n in range(40))
    (tmp_path / "homes.csv").write_text("_index,latitude,label\n" + rows)
    request = JobRequest(model="mlp", data=tmp_path / "homes.csv")
    client = Client(Config(home=tmp_path))
    assert plan_locally(client.session, request).train_samples
