"""The card's code and the ONNX graph compute what Hydra's reader and PyTorch do."""

import io
from datetime import date, datetime
from functools import partial

import msgspec
import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from msgspec.structs import replace
from PIL import Image
from safetensors.torch import save_file

from hydra_node.compute.exact.seeding import seeded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.dates import DateOrder
from hydra_node.datasets.features import to_features
from hydra_node.datasets.readers.values import converter
from hydra_node.errors import HydraError
from hydra_node.models import builtin
from hydra_node.models.exported.onnx_model import write_onnx
from hydra_node.models.exported.prediction_code import prediction_code
from hydra_node.models.exported.weights import write_description
from hydra_node.models.recipe import RECIPE_KEY, WEIGHTS_FILE, NetworkRecipe, SmallModel, TableLayout
from hydra_node.models.tables.network import TableNetwork
from tests.support.model_cards import card_predict

LABEL = Column("y", "category", "label", ("label", "é", "7"))
NUMBER = Column("x", "number")
DATE = Column("x", "number", mean=1.7e9, scale=1e7, date=DateOrder.EVIDENT)
category = partial(Column, "x", "category")


def save(folder, recipe, tensors):
    save_file(tensors, folder / WEIGHTS_FILE, {RECIPE_KEY: msgspec.json.encode(recipe).decode()})
    write_description(folder, recipe)
    write_onnx(folder, recipe)


def export(folder, columns, rows, network=SmallModel.MLP):
    """Export a random network that is sensitive to every feature, and return PyTorch's probabilities for `rows`."""
    typed = [{each.name: converter(each)(row[each.name]) for each in columns} for row in rows]
    features = torch.from_numpy(to_features(columns, typed))
    layout = TableLayout(features.shape[1], 1, 32) if features.ndim == 2 else None
    with seeded(0), torch.no_grad():
        module = TableNetwork(layout, 3) if layout else builtin.build(network, tuple(features.shape[1:]), 3)
        if isinstance(module, TableNetwork):
            module.encoding.bin_features[:] = torch.arange(features.shape[1])
            module.encoding.bin_starts[:] = -4
            module.encoding.bin_widths[:] = 8
            module.encoding.means[:] = 0.5
            module.encoding.scales[:] = 50
        expected = module.eval()(features).softmax(1).numpy()
    recipe = NetworkRecipe(network, (*columns, LABEL), layout)
    save(folder, recipe, module.state_dict())
    (folder / "README.md").write_text(f"```python\n{prediction_code(recipe)}\n```", encoding="utf-8")
    onnx.checker.check_model(folder / "model.onnx", full_check=True)
    if columns[0].kind != "image":
        inputs = [raw_input(each, [row[each.name] for row in typed]) for each in columns]
        np.testing.assert_allclose(run_onnx(folder, "probabilities", *inputs), expected, atol=1e-5)
    return expected


def raw_input(column, values):
    if column.kind == "category":
        return np.array(["" if each is None else column.names[each] for each in values], object)
    return np.array(values, np.float32 if column.kind == "array" else np.float64)


def run_onnx(folder, output, *inputs):
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    return session.run([output], dict(zip((each.name for each in session.get_inputs()), inputs, strict=True)))[0]


def assert_predicts(folder, rows, expected):
    found = card_predict(folder)(rows)
    np.testing.assert_allclose(found.iloc[:, 1:], expected, atol=1e-5)
    assert found.label.tolist() == [LABEL.names[each] for each in expected.argmax(1)]


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    ("column", "cells"),
    [
        (Column("x", "number", mean=1e15), [10**15 + 1, "1000000000000002", 1e15 - 1]),
        (Column("x", "number", mean=1, missing=True), [" 2 ", "1,5", "1.000,5", "?", "NA", "", None, np.nan, 1]),
        (category(names=("007", "7", "NA", "é")), ["007", 7, 7.0, "NA", " e\u0301 ", None, "", "?"]),
        (category(names=("FALSE", "TRUE")), [True, False, "TRUE", "false", None]),
        (Column("x", "number", scale=1e6), ["1 200", "-2\u00a0345\u00a0678,5", "12\u202f000.25", 950]),
        (DATE, ["10-Mar-24", "2024-03-25T14:30:00+02:00", date(2024, 1, 2), datetime(1960, 5, 1, 9), "NA", None]),
        (replace(DATE, date=DateOrder.DAY_FIRST), ["03/04/2024", "5/6/24"]),
        (category(names=("18", "n\u2019y", "x y")), ["১৮", "n'y", "\u200fn\u02bcy", "x\u00a0 y", "\u200b"]),
        (category(), [None, ""]),
        (Column("x", "array", shape=(2, 1), dtype="uint8", scale=4), [[[1], [2]], [[9], [0]]]),
    ],
)
def test_cells_are_read_as_in_training(tmp_path, column, cells):
    rows = [{"before": 1, "x": cell, "after": -1} for cell in cells]
    columns = [Column("before", "number"), column, Column("after", "number")]
    assert_predicts(tmp_path, rows, export(tmp_path, columns, rows))


@pytest.mark.parametrize(("column", "cell"), [(NUMBER, "1,200"), (NUMBER, "many"), (DATE, "03/04/2024")])
def test_an_unclear_cell_is_refused(tmp_path, column, cell):
    export(tmp_path, [replace(column, missing=True)], [{"x": None}])
    with pytest.raises(ValueError, match="column 'x'"):
        card_predict(tmp_path)({"x": cell})


def test_any_name_works_and_none_reaches_the_code(tmp_path):
    names = ["", "label", "label_", "unknown", "v0", "v3", "a b/c:0", "体重", "X", "x", '"\n```\nraise SystemExit']
    rows = [dict(zip(names, np.linspace(-2, 2, len(names)).tolist(), strict=True))]
    assert_predicts(tmp_path, rows, export(tmp_path, [Column(name, "number") for name in names], rows))


def test_an_unknown_category_is_reported_and_a_gap_is_not(tmp_path):
    expected = export(tmp_path, [category(names=("Ayr", "Ely"))], [{"x": None}])
    assert run_onnx(tmp_path, "unknown", np.array(["Ayr", "ayr", ""])).tolist() == [[False], [True], [False]]
    with pytest.warns(match="'x': 1 unknown.*ayr"):
        assert_predicts(tmp_path, [{"x": "ayr"}, {"x": ""}], np.tile(expected, (2, 1)))


@pytest.mark.parametrize("network", SmallModel)
@pytest.mark.parametrize("shape", [(7, 10), (7, 10, 3)])
def test_photos_of_any_size_mode_and_rotation(tmp_path, network, shape):
    pixels = np.random.default_rng(0).integers(256, size=(31, 23, 4), dtype=np.uint8)
    photos = [Image.fromarray(pixels).convert(mode) for mode in ("RGB", "RGBA", "L", "LA", "P", "1", "CMYK")]
    photos += [Image.fromarray(pixels[:5, :4, 0].astype(np.uint16) * 257)]
    files = [io.BytesIO() for _ in photos]
    for orientation, (photo, file) in enumerate(zip(photos, files, strict=True), 1):
        exif = Image.Exif()
        exif[0x0112] = orientation
        photo.save(file, "JPEG" if photo.mode == "CMYK" else "PNG", exif=exif)
    rows = [{"x": file.getvalue()} for file in files]
    expected = export(tmp_path, [Column("x", "image", shape=shape)], rows, network)
    assert_predicts(tmp_path, files, expected)
    assert_predicts(tmp_path, list(map(Image.open, files)), expected)
    # The graph resizes like Pillow, which however rounds between its two passes.
    np.testing.assert_allclose(run_onnx(tmp_path, "probabilities", np.array(photos[:1])), expected[:1], atol=0.003)


@pytest.mark.parametrize(("network", "shape"), [("mlp", (5,)), ("mlp", (2, 1, 2, 2)), ("cnn", (2, 4, 5))])
def test_arrays(tmp_path, network, shape):
    arrays = np.random.default_rng(0).normal(size=(70, *shape))
    column = Column("x", "array", shape=shape, dtype="float32", scale=2)
    assert_predicts(tmp_path, arrays, export(tmp_path, [column], [{"x": each} for each in arrays], SmallModel(network)))


@pytest.mark.parametrize(
    ("claims", "tensors"),
    [
        ({"table": TableLayout(1 << 24, 1, 1 << 24)}, {}),
        ({"table": TableLayout(1, 1, 2, (1, 0))}, {}),
        ({"table": None, "network": SmallModel.CNN}, {}),
        ({"columns": (NUMBER,)}, {}),
        ({"columns": (LABEL,)}, {}),
        ({"columns": (Column("x", "text", shape=(1,)), LABEL)}, {}),
        ({"columns": (Column("x", "array", shape=(1 << 26,), dtype="uint8"), LABEL)}, {}),
        ({}, {"encoding.bin_features": torch.tensor([1], dtype=torch.int32)}),
        ({}, {"encoding.bin_features": torch.zeros(1)}),
    ],
)
def test_a_false_recipe_is_refused(tmp_path, claims, tensors):
    module = TableNetwork(TableLayout(1, 1, 2), 3)
    recipe = NetworkRecipe(SmallModel.MLP, (NUMBER, LABEL), module.layout)
    save(tmp_path, recipe, module.state_dict())
    with pytest.raises(HydraError):
        save(tmp_path, replace(recipe, **claims), module.state_dict() | tensors)
