"""A trained `mlp` or `cnn` runs without Hydra."""

import re
from subprocess import CalledProcessError

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import hydra_node
from hydra_node import Client, Config, HydraError, JobRequest, ReadOptions
from tests.support.data import save_table
from tests.support.model_cards import card_predict, run_card_code, run_script

pytestmark = pytest.mark.slow
WITHOUT = ["torch", "sklearn"]


def train(out, model, data, **request):
    Client(Config(home=out.parent / "home")).train_locally(JobRequest(model=model, data=data, **request), out)


def score_of(out, test):
    [outcome] = Client(Config(home=out.parent / "home")).evaluate(out, test=test)
    return outcome.overall.score.value


def orders(seed, count=200):
    """Return a table in which every column matters, and the number that they determine."""
    random = np.random.default_rng(seed)
    table = pd.DataFrame({"Land": random.choice(["NA", "DE", ""], count), "code": random.choice(["007", "7"], count)})
    table["paid?"] = random.choice(["TRUE", "FALSE"], count)
    table["value"] = 1e12 + random.integers(100, size=count) / 4
    days = pd.Timestamp("2024-01-01") + pd.to_timedelta(random.integers(360, size=count), "D")
    table["day"] = days.strftime("%d/%m/%Y")
    signals = [
        table.Land == "NA",
        table.code == "7",
        table["paid?"] == "TRUE",
        table.value > 1e12 + 12,
        days.month > 6,
    ]
    return table, np.sum(signals, axis=0) + random.normal(0, 0.3, count)


def labeled_orders(seed):
    table, total = orders(seed)
    return table.assign(label=np.where(total > 2.3, "high", "low"))


def write_photos(folder, classes, seed, side=12):
    random = np.random.default_rng(seed)
    rotated = Image.Exif()
    rotated[0x0112] = 3
    for name in classes:
        (folder / name).mkdir(parents=True)
        for number in range(20):
            pixels = random.integers(150, size=(side, side + number % 3, 3), dtype=np.uint8)
            pixels[{"top": np.s_[:4], "bottom": np.s_[-4:]}[name]] += 100
            Image.fromarray(pixels).save(folder / name / f"{number}.jpg", exif=rotated)
    return sorted(folder.glob("*/*"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("private-name")
    test = labeled_orders(1).replace({"TRUE": "True"})
    test.loc[:5, "value"] = None
    test.loc[5:9, "Land"] = "FR"
    test.to_csv(folder / "test.csv", index=False)
    train(folder / "first", "mlp", save_table(folder / "train.parquet", labeled_orders(0)))
    return folder / "first"


def test_the_card_reproduces_its_accuracy(model):
    found = run_card_code(model, "result = predict('../test.csv').label.tolist()", without=WITHOUT)
    accuracy = np.mean(labeled_orders(1).label == found)
    assert accuracy > 0.75
    assert score_of(model, model.parent / "test.csv") == pytest.approx(accuracy)


def test_the_card_takes_what_a_pandas_user_has(model):
    predict = card_predict(model)
    rows = labeled_orders(1)[50:60]
    expected = predict(rows)
    assert expected.index.equals(rows.index) and list(expected) == ["label", "p(high)", "p(low)"]
    typed = rows.assign(**{"paid?": rows["paid?"] == "TRUE"})
    pd.testing.assert_frame_equal(predict(typed.convert_dtypes().astype({"code": "category"})), expected)
    for row in (rows.iloc[0], rows.iloc[0].to_dict()):
        assert predict(row)["p(low)"].item() == pytest.approx(expected["p(low)"][50], abs=1e-6)
    assert not hasattr(hydra_node, "classify") and not hasattr(hydra_node, "load_exported")


@pytest.mark.parametrize(("encoding", "problem"), [("cp1252", "CSV UTF-8"), ("utf-8", "needs the column")])
def test_the_script_says_what_is_wrong_with_a_file(model, tmp_path, capfd, encoding, problem):
    (tmp_path / "wrong.csv").write_text("Größe\n1\n", encoding=encoding)
    with pytest.raises(CalledProcessError):
        run_script(model, "test.csv", str(tmp_path / "wrong.csv"))
    errors = capfd.readouterr().err
    assert re.search(f"wrong.csv.*{problem}", errors) and "Traceback" not in errors


def test_a_regression_reproduces_its_error_in_its_unit(tmp_path):
    table, total = orders(0, 300)
    table["grams"] = np.round(4000 + 500 * total)
    table.loc[0, "grams"] = None
    table[200:].to_csv(tmp_path / "test.csv", index=False, sep=";", decimal=",", encoding="utf-8-sig")
    columns = ReadOptions(label="grams", label_kind="number", skip_unlabeled=True)
    data = save_table(tmp_path / "train.parquet", table[:200])
    train(tmp_path / "first", "mlp", data, columns=columns)
    score = score_of(tmp_path / "first", tmp_path / "test.csv")
    found = run_card_code(tmp_path / "first", "result = predict('../test.csv').value.tolist()", without=WITHOUT)
    assert np.sqrt(np.mean((table.grams[200:] - found) ** 2)) == pytest.approx(score, rel=1e-5)
    assert (table.grams[200:] - found).abs().mean() < 300


def test_a_cnn_reproduces_its_accuracy(tmp_path):
    write_photos(tmp_path / "train", ["top", "bottom"], 0)
    files = write_photos(tmp_path / "test", ["top", "bottom"], 1, side=30)
    train(tmp_path / "first", "cnn", tmp_path / "train")
    score = score_of(tmp_path / "first", tmp_path / "test")
    then = "result = predict(inputs).label.tolist()"
    found = run_card_code(tmp_path / "first", then, list(map(str, files)), without=WITHOUT)
    assert np.mean(np.array(found) == [each.parent.name for each in files]) == pytest.approx(score)
    assert score > 0.7


def test_an_exported_network_is_refused_as_the_start_of_a_job(model, tmp_path):
    with pytest.raises(HydraError, match="cannot be trained further"):
        train(tmp_path / "second", model, model.parent / "test.csv")
