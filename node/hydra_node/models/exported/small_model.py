"""Run an exported `mlp` or `cnn`, or the baseline that was exported in its place, with NumPy.

Hydra copies this module's code into the model's card and `predict.py`, together with that of the modules that it
imports from Hydra. Those must be in `datasets`, and must import nothing from Hydra themselves. People run that code,
and an untrusted sponsor may have named the columns and classes. So all names come from the JSON file that
`weights.write_description` writes. Cells become features as they do in `datasets.features`.
"""

import json
import os
import re
import unicodedata
import warnings
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np
from PIL import Image, ImageOps
from safetensors.numpy import load_file

from hydra_node.datasets.dates import DateOrder, DateTally, date_features, parse_date
from hydra_node.datasets.spelling import find_name, without_stray_marks

DESCRIPTION_FILE = "small_model.json"
LEAF = -1  # in place of the feature that a tree's node compares


def read_table(path: Any, heading: str) -> Any:
    """Read a CSV file into a DataFrame of strings, which keeps cells such as 007 and NA as they are.

    The table starts at the first line that has the `heading` of one of its columns, below any titles.
    """
    import pandas as pd

    cell = rf'(^|[,\t;|])[ "]*{re.escape(heading.strip())}[ "]*([,\t;|]|$)'
    with Path(path).open(encoding="utf-8-sig", errors="replace") as file:
        start = next((number for number, line in enumerate(file) if re.search(cell, line, re.IGNORECASE)), 0)
    separator = max(",\t;|", key=lambda each: pd.read_csv(path, sep=each, skiprows=start, nrows=0).shape[1])
    table = pd.read_csv(path, sep=separator, skiprows=start, dtype=str, keep_default_na=False)
    table.attrs["sep"] = separator
    return table


def to_texts(cells: Any) -> list[str]:
    """Return the cells of a pandas column as stripped, Unicode-normalized strings. A missing cell becomes ""."""
    filled = cells.astype(object).where(cells.notna(), "")
    return [unicodedata.normalize("NFC", without_stray_marks(str(cell))) for cell in filled]


def encode_numbers(cells: Any, column: dict[str, Any]) -> Any:
    """Return the standardized features (rows, 1 or 2) of a column of numbers. A missing number counts as the mean.

    If the training data had missing values in this column, a second feature marks them.
    """
    texts = ["nan" if text in column["gaps"] else text for text in to_texts(cells)]
    texts = [re.sub(r"(?<=\d)\s(?=\d{3}(\D|$))", "_", text) for text in texts]  # `float` skips these separators
    like_thousands = [re.fullmatch(r"[-+]?[1-9]\d{0,2},\d{3}(\.\d*)?", text) for text in texts if "," in text]
    if like_thousands and all(like_thousands) and cells.attrs.get("sep") != ";":
        raise ValueError("a comma may separate thousands or decimals")
    numbers = np.array([float(text.replace(".", "").replace(",", ".") if "," in text else text) for text in texts])
    standardized = np.nan_to_num((numbers - column["mean"]) / column["scale"])
    return np.column_stack([standardized, np.isnan(numbers)] if column["missing"] else [standardized])


def encode_dates(cells: Any, column: dict[str, Any]) -> Any:
    """Return the features of a column of dates. Unless they prove another order of day and month, training's holds."""
    texts = to_texts(cells)
    tally = DateTally()
    for text in texts:
        tally.add(text)
    order = tally.order(DateOrder(column["date"]))
    seconds = [np.nan if text in column["gaps"] else parse_date(text, order) for text in texts]
    return date_features(np.array(seconds, np.float64), column["mean"], column["scale"])


def encode_categories(cells: Any, column: dict[str, Any]) -> Any:
    """One-hot encode a column of categories as (rows, categories). A missing or unknown name gives only zeros."""
    texts = to_texts(cells)
    indices = [find_name(column["indices"], text) for text in texts]
    unknown = [text for text, index in zip(texts, indices, strict=True) if index is None and text not in column["gaps"]]
    if unknown:
        examples = sorted(set(unknown))[:5]
        warnings.warn(f"{column['name']!r}: {len(unknown)} unknown value(s) read as missing: {examples}", stacklevel=1)
    return np.equal.outer(np.array(indices, np.float64), np.arange(len(column["names"])))


def encode_arrays(cells: Any, column: dict[str, Any]) -> Any:
    """Stack a column's arrays into (rows, *shape), and normalize them with the mean and scale used in training."""
    arrays = np.array(cells.tolist(), np.float32).reshape(len(cells), *column["shape"])
    return (arrays - column["mean"]) / column["scale"]


def encode_photos(files: Any, column: dict[str, Any]) -> Any:
    """Load and resize photos, and return their pixels (photos, channels, height, width) between 0 and 1.

    For HEIC files, first call `pi_heif.register_heif_opener`.
    """
    height, width, *channels = column["shape"]
    photos = []
    for file in files:
        photo = ImageOps.exif_transpose(file if isinstance(file, Image.Image) else Image.open(file))
        if photo.mode[0] in "IF":  # 16 bits, or floating point
            peak = 1 if photo.mode == "F" else 65535
            photo = Image.fromarray(np.rint(np.asarray(photo, np.float32) * 255 / peak).astype(np.uint8))
        photo = Image.alpha_composite(Image.new("RGBA", photo.size, "white"), photo.convert("RGBA"))
        photo = photo.convert("RGB").resize((width, height), Image.Resampling.BILINEAR)
        photos.append(np.atleast_3d(np.asarray(photo if channels else photo.convert("L"))).transpose(2, 0, 1))
    return np.array(photos, np.float32) / 255


ENCODERS = {"number": encode_numbers, "category": encode_categories, "array": encode_arrays, "image": encode_photos}


def sum_trees(arrays: dict[str, Any], features: Any) -> Any:
    """Return the scores (rows, outputs) that boosted trees give to the `features` (rows, features)."""
    scores = np.tile(arrays["bias"].astype(np.float64), (len(features), 1))
    for root, output in zip(arrays["root"], arrays["output"], strict=True):
        nodes = np.full(len(features), root)
        while len(rows := np.flatnonzero(arrays["feature"][nodes] != LEAF)):
            inner = nodes[rows]
            goes_left = features[rows, arrays["feature"][inner]] <= arrays["threshold"][inner]
            nodes[rows] = np.where(goes_left, arrays["left"][inner], arrays["right"][inner])
            if (nodes[rows] <= inner).any():  # children follow their parents, or a crafted file could loop for ever
                raise ValueError("a tree has a cycle")
        scores[:, output] += arrays["value"][nodes]
    return scores


def encode_table(arrays: dict[str, Any], features: Any) -> Any:
    """Apply the fixed first layer of a table's network, which bins its features and compares them with thresholds."""
    encoding = {name.removeprefix("encoding."): array for name, array in arrays.items()}
    position_in_bin = (features[:, encoding["bin_features"]] - encoding["bin_starts"]) / encoding["bin_widths"]
    is_above = features[:, encoding["threshold_features"]] > encoding["thresholds"]
    return (np.hstack([position_in_bin.clip(0, 1), is_above]) - encoding["means"]) * encoding["scales"]


def apply_layer(values: Any, weight: Any, bias: Any) -> Any:
    """Apply a convolution of 3 x 3 pixels, or a linear layer. Before the latter, any pixels are pooled by 2 x 2."""
    windows = np.lib.stride_tricks.sliding_window_view
    if weight.ndim == 4:
        patches = windows(np.pad(values, [(0, 0), (0, 0), (1, 1), (1, 1)]), (3, 3), axis=(2, 3))
        return np.einsum("nchwij,ocij->nohw", patches, weight, optimize=True) + bias[:, np.newaxis, np.newaxis]
    if values.ndim == 4:
        values = windows(values, (2, 2), axis=(2, 3))[:, :, ::2, ::2].max(axis=(4, 5))
    return values.reshape(len(values), -1) @ weight.T + bias


class Predictor(NamedTuple):
    """An exported small model that predicts with NumPy. Create it with `load`, and then call `predict`.

    `description` lists the model's columns, layers and classes, and `arrays` holds its weights by name.
    """

    description: dict[str, Any]
    arrays: dict[str, Any]

    @classmethod
    def load(cls, folder: str) -> Self:
        """Load the model in an exported folder."""
        description = json.loads(Path(folder, DESCRIPTION_FILE).read_bytes())
        return cls(description, load_file(Path(folder, description["weights"])))

    def predict(self, rows: Any) -> Any:
        """Return a DataFrame with each row's `label` and the probability of each class, or with its `value`.

        `rows` is a CSV file, a DataFrame, a list of dicts or one dict. For photos or arrays, it is a list of those.
        """
        import pandas as pd

        table = self.to_table(rows)
        if table.empty:
            raise ValueError("there are no rows")
        # In parts, because the activations of a cnn take megabytes for each photo.
        size = 16 if self.description["image_shape"] else len(table)
        parts = (self.encode(table.iloc[start : start + size]) for start in range(0, len(table), size))
        scores = np.concatenate([self.score(features) for features in parts]).astype(np.float64)
        classes = self.description["classes"]
        if not classes:
            scale, mean = self.description["scaling"]
            return pd.DataFrame({"value": scores[:, 0] * scale + mean}, table.index)
        odds = np.exp(scores - scores.max(axis=1, keepdims=True))
        result = pd.DataFrame(odds / odds.sum(axis=1, keepdims=True), table.index, [f"p({name})" for name in classes])
        result.insert(0, "label", [classes[index] for index in scores.argmax(axis=1)])
        return result

    def to_table(self, rows: Any) -> Any:
        """Convert any input that `predict` accepts, such as a CSV file's path or a list of dicts, to a DataFrame."""
        import pandas as pd

        first, *others = self.description["columns"]
        is_path = isinstance(rows, str | os.PathLike)
        if isinstance(rows, pd.DataFrame):
            return rows
        if first["kind"] in ("image", "array") and not others:
            return pd.Series([rows] if is_path else list(rows), name=first["name"]).to_frame()
        if is_path:
            return read_table(rows, first["name"])
        return pd.DataFrame([rows] if isinstance(rows, dict | pd.Series) else list(rows), dtype=object)

    def encode(self, table: Any) -> Any:
        """Return the features (rows, features) of a DataFrame, whose headings may differ in case and spaces."""
        headings = {str(heading).strip().casefold(): heading for heading in table}
        parts = []
        for column in self.description["columns"]:
            name = column["name"]
            if name.strip().casefold() not in headings:
                raise KeyError(f"the model needs the column {name!r}")
            cells = table[name if name in table else headings[name.strip().casefold()]]
            encoder = encode_dates if column["date"] else ENCODERS[column["kind"]]
            try:
                parts.append(encoder(cells, column).reshape(len(table), -1))
            except ValueError as error:
                raise ValueError(f"column {name!r}: {error}") from error
        return np.concatenate(parts, axis=1, dtype=np.float32)

    def score(self, features: Any) -> Any:
        """Run the model on encoded `features`, and return (rows, outputs): a logit for each class, or one number."""
        arrays = self.arrays
        if "root" in arrays:
            return sum_trees(arrays, features)
        if "weight" in arrays:
            return apply_layer(features, arrays["weight"], arrays["bias"])
        values = encode_table(arrays, features) if "encoding.means" in arrays else features
        if self.description["image_shape"]:
            values = values.reshape(len(values), -1, *self.description["image_shape"])
        *hidden, last = ((arrays[f"{name}.weight"], arrays[f"{name}.bias"]) for name in self.description["layers"])
        for layer in hidden:
            values = np.maximum(apply_layer(values, *layer), 0)
        return apply_layer(values, *last)
