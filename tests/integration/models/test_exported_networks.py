"""A trained `mlp` or `cnn` runs without Hydra, and can be trained further."""

import re
from subprocess import CalledProcessError

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import hydra_node
from hydra_node import Client, Config, HydraError, JobRequest, ReadOptions, TrainingOptions, events
from tests.support.model_cards import card_predict, predictions, run_card_code, run_script

pytestmark = pytest.mark.slow
UNTRAINED = TrainingOptions(steps=1, lr=1e-9)
WITHOUT = ["torch", "onnx", "sklearn"]


def train(out, model, data, **request):
    seen: list[events.Event] = []
    client = Client(Config(home=out.parent / "home"), on_event=seen.append)
    client.train_locally(JobRequest(model=model, data=data, **request), out)
    return seen


def score_of(seen):
    [outcome] = (each.outcome for each in seen if isinstance(each, events.Evaluated) and each.outcome["reference"])
    return outcome["overall"]["score"]["value"]


def orders(seed, count=200):
    """Return a table in which every column matters, and the number that they determine."""
    random = np.random.default_rng(seed)
    table = pd.DataFrame({"Land": random.choice(["NA", "DE", ""], count), "code": random.choice(["007", "7"], count)})
    table["paid?"] = random.choice(["TRUE", "FALSE"], count)
    table["value"] = 1e12 + random.integers(100, size=count) / 4
    days = pd.Timestamp("2024-01-01") + pd.to_timedelta(random.integers(360, size=count), "D")
    table["day"] = days.strftime("%d/%m/%Y")
    signals = [table.Land == "NA", table.code == "7", table["paid?"] == "TRUE", table.value > 1e12 + 12, days.month > 6]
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
            pixels[{"top": np.s_[:4], "bottom": np.s_[-4:], "all": np.s_[:]}[name]] += 100
            Image.fromarray(pixels).save(folder / name / f"{number}.jpg", exif=rotated)
    return sorted(folder.glob("*/*"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("private-name")
    test = labeled_orders(1).replace({"TRUE": "True"})
    test.loc[:5, "value"] = None
    test.loc[5:9, "Land"] = "FR"
    test.to_csv(folder / "test.csv", index=False)
    train(folder / "first", "mlp", labeled_orders(0), test=folder / "test.csv")
    return folder / "first"


def test_the_card_reproduces_its_accuracy(model):
    found = run_card_code(model, "result = predict('../test.csv').label.tolist()", without=WITHOUT)
    accuracy = np.mean(labeled_orders(1).label == found)
    assert accuracy > 0.75
    assert re.search(rf"accuracy {accuracy:.1%}.* 200 ", (model / "README.md").read_text(encoding="utf-8"))


def test_the_card_takes_what_a_pandas_user_has(model):
    predict = card_predict(model)
    rows = labeled_orders(1)[50:60]
    expected = predict(rows)
    assert expected.index.equals(rows.index) and list(expected) == ["label", "p(high)", "p(low)"]
    typed = rows.assign(day=pd.to_datetime(rows.day, dayfirst=True), **{"paid?": rows["paid?"] == "TRUE"})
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


def test_a_regression_reproduces_its_error_and_continues_in_its_unit(tmp_path):
    table, total = orders(0, 300)
    table["grams"] = np.round(4000 + 500 * total)
    table.loc[0, "grams"] = None
    table[200:].to_csv(tmp_path / "test.csv", index=False, sep=";", decimal=",", encoding="utf-8-sig")
    columns = ReadOptions(label="grams", label_kind="number", skip_unlabeled=True)
    seen = train(tmp_path / "first", "mlp", table[:200], columns=columns, test=tmp_path / "test.csv")
    found = run_card_code(tmp_path / "first", "result = predict('../test.csv').value.tolist()", without=WITHOUT)
    assert np.sqrt(np.mean((table.grams[200:] - found) ** 2)) == pytest.approx(score_of(seen), rel=1e-5)
    assert (table.grams[200:] - found).abs().mean() < 300

    train(tmp_path / "second", tmp_path / "first", table[table.grams > 5500], training=UNTRAINED)
    assert predictions(tmp_path / "second", table[200:]) == pytest.approx(found, rel=1e-5)


def test_a_cnn_reproduces_its_accuracy_and_continues_with_other_photos(tmp_path):
    write_photos(tmp_path / "train", ["top", "bottom"], 0)
    files = write_photos(tmp_path / "test", ["top", "bottom"], 1, side=30)
    seen = train(tmp_path / "first", "cnn", tmp_path / "train", test=tmp_path / "test")
    then = "result = predict(inputs).label.tolist()"
    found = run_card_code(tmp_path / "first", then, list(map(str, files)), without=WITHOUT)
    assert np.mean(np.array(found) == [each.parent.name for each in files]) == pytest.approx(score_of(seen))
    assert score_of(seen) > 0.7

    write_photos(tmp_path / "more", ["all"], 2, side=8)
    train(tmp_path / "second", tmp_path / "first", tmp_path / "more", training=UNTRAINED)
    assert predictions(tmp_path / "second", files) == found


def test_continuing_starts_with_the_same_predictions(model, tmp_path):
    rows = labeled_orders(2).replace({"high": "absent", "DE": "AT", "007": "8"}).iloc[:, ::-1].assign(id=range(200))
    rows["value"] += 20
    rows.loc[:9, "value"] = None
    seen = train(tmp_path / "second", model, rows, training=UNTRAINED)
    assert any("unlearn the classes that --data lacks: high" in each.message for each in seen)

    before, after = (card_predict(each)(labeled_orders(1)) for each in (model, tmp_path / "second"))
    assert before.label.equals(after.label)
    np.testing.assert_allclose(after["p(low)"] / (1 - after["p(absent)"]), before["p(low)"], atol=1e-5)
    assert not any(b"private-name" in each.read_bytes() for each in (tmp_path / "second").iterdir())


def test_continuing_learns_classes_that_only_new_values_reveal(model, tmp_path):
    def rows(seed):
        table = labeled_orders(seed)
        table.loc[:29, ["Land", "label"]] = "AT", "abroad"
        table.loc[30:59, "value"] += 100
        table.loc[30:59, "label"] = "huge"
        return table

    train(tmp_path / "second", model, rows(2).assign(size=[1, 2] * 100), columns=ReadOptions(drop=("size",)))
    is_right = rows(3).label == predictions(tmp_path / "second", rows(3))
    assert is_right[:60].mean() > 0.9 and is_right[60:].mean() > 0.75


@pytest.mark.parametrize(
    ("change", "options", "message"),
    [
        (lambda rows: rows.drop(columns="code"), {}, "no column 'code'"),
        (lambda rows: rows.assign(size=rows.value % 3), {}, "that the model lacks: size"),
        (lambda rows: rows.assign(value="much"), {}, "column 'value'"),
        (lambda rows: rows, {"label_kind": "number"}, "trained to predict a category"),
        (lambda rows: rows, {"scale": 2}, "cannot change"),
    ],
)
def test_other_columns_are_refused(model, tmp_path, change, options, message):
    with pytest.raises(HydraError, match=message):
        train(tmp_path / "second", model, change(labeled_orders(2)), columns=ReadOptions(**options))
