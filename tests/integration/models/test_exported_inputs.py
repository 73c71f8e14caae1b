"""Training, a test set and the export read dates and pixels alike."""

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_digits

from hydra_node import Client, Config, JobRequest
from tests.support.model_cards import run_card_code

pytestmark = pytest.mark.slow


def train_and_score(folder, model, data, test):
    client = Client(Config(home=folder / "home"))
    client.train_locally(JobRequest(model=model, data=data), folder / "model")
    [outcome] = client.evaluate(folder / "model", test=test)
    return outcome.overall.score.value


def predicted(folder, rows):
    return run_card_code(folder / "model", f"result = predict({rows}).label.tolist()", without=["torch", "sklearn"])


def write_days(path, year, layout):
    days = pd.date_range(f"{year}-01-01", f"{year}-12-31")
    table = pd.DataFrame({"day": days.strftime(layout), "label": np.where(days.day_of_week >= 5, "closed", "open")})
    table.to_csv(path, index=False)
    return table


def test_a_model_learns_weekends_from_dates_and_knows_them_in_a_later_year(tmp_path):
    write_days(tmp_path / "train.csv", 2024, "%d/%m/%Y")
    test = write_days(tmp_path / "test.csv", 2025, "%d-%b-%y")
    score = train_and_score(tmp_path, "mlp", tmp_path / "train.csv", tmp_path / "test.csv")
    assert np.mean(test.label == predicted(tmp_path, "'../test.csv'")) == pytest.approx(score)
    assert score > 0.98
    assert predicted(tmp_path, [{"day": "07/03/2025"}, {"day": "08/03/2025"}]) == ["open", "closed"]


def test_pixels_of_16_bits_train_without_a_scale(tmp_path):
    digits = load_digits()
    pixels = (digits.images * 4095).astype(np.uint16)
    np.savez(tmp_path / "train.npz", X=pixels[:600], y=digits.target[:600])
    np.savez(tmp_path / "test.npz", X=pixels[600:900], y=digits.target[600:900])
    score = train_and_score(tmp_path, "mlp", tmp_path / "train.npz", tmp_path / "test.npz")
    found = predicted(tmp_path, "np.load('../test.npz')['X']")
    assert np.mean(digits.target[600:900].astype(str) == found) == pytest.approx(score)
    assert score > 0.85
