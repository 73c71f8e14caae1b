"""Validate and describe the weights of an exported `mlp` or `cnn`, which may come from an untrusted sponsor."""

import json
import math
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from hydra_node.compute.engine import serialization
from hydra_node.datasets.columns import MAX_ROW_BYTES, Column, with_role
from hydra_node.datasets.features import feature_shape
from hydra_node.datasets.readers import values
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.baseline_model import BASELINE_FILE
from hydra_node.models.exported.small_model import DESCRIPTION_FILE
from hydra_node.models.options import class_names, label_column
from hydra_node.models.recipe import RECIPE_KEY, WEIGHTS_FILE, NetworkRecipe, SmallModel, decode_recipe

MAX_FEATURES = MAX_ROW_BYTES // 8
MLP_WIDTH = 64
"""The number of hidden units in an `mlp` for images."""
CNN_CHANNELS = (16, 16, 24, 24)
"""The number of output channels of each convolution in a `cnn`."""
_INDICES = ("encoding.bin_features", "encoding.threshold_features")

Shapes = dict[str, tuple[int, ...]]


def read_network(folder: Path) -> tuple[NetworkRecipe, dict[str, NDArray[Any]]]:
    """Return the recipe and the state dict of an exported `mlp` or `cnn`, after checking that they fit each other.

    No memory is allocated for sizes that only the recipe claims.

    Raises:
        HydraError: The folder holds another kind of model, or its tensors do not fit its recipe.
    """
    tensors, metadata = serialization.load((folder / WEIGHTS_FILE).read_bytes())
    recipe = decode_recipe(metadata[RECIPE_KEY].encode()) if RECIPE_KEY in metadata else None
    if not isinstance(recipe, NetworkRecipe):
        raise UnsupportedModelError(f"{folder} is not an exported mlp or cnn", remedy="choose another model")
    if not _can_read_columns(recipe) or not _fits(recipe, tensors):
        raise UnsupportedModelError(
            f"the model's tensors and columns are not those of Hydra's {recipe.network}",
            remedy="to inspect a job's bare tensors, export it with --out FILE.safetensors",
        )
    return recipe, dict(tensors)


def write_description(folder: Path, recipe: NetworkRecipe) -> None:
    """Write `small_model.json` into an exported `mlp`, `cnn` or baseline, which lists its columns, layers and classes.

    The export's `predict.py` reads that file.

    Raises:
        HydraError: The folder holds a network whose tensors do not fit its recipe.
    """
    is_baseline = (folder / BASELINE_FILE).exists()
    if not is_baseline:
        read_network(folder)  # which checks a stranger's tensors
    [label] = with_role(recipe.columns, "label")
    description = {
        "weights": BASELINE_FILE if is_baseline else WEIGHTS_FILE,
        "columns": [_describe_input(column) for column in with_role(recipe.columns, "input")],
        "layers": list(layer_shapes(recipe)),
        "image_shape": feature_shape(recipe.columns)[-2:] if recipe.network is SmallModel.CNN else None,
        "classes": None if recipe.output_scaling else label.names,
        "scaling": (1.0, 0.0) if is_baseline else recipe.output_scaling,  # a baseline predicts in the label's unit
    }
    (folder / DESCRIPTION_FILE).write_text(json.dumps(description), encoding="utf-8")


def _describe_input(column: Column) -> dict[str, Any]:
    """Return a column's fields, the spellings of a missing value as `gaps`, and its categories' `indices` by name."""
    indices = values.index_spellings(column.names)
    for index, category in enumerate(column.names):
        as_float = f"{category}.0"  # pandas turns whole numbers into floats if their column has a gap
        if values.to_name(as_float) == category:
            indices.setdefault(as_float, index)
    return msgspec.structs.asdict(column) | {"indices": indices, "gaps": sorted(values.MISSING)}


def count_outputs(recipe: NetworkRecipe) -> int:
    """Return the number of outputs of a built-in network: one for each class, or 1 for regression.

    Raises:
        InvalidRequestError: The recipe has no label of the kind that its network needs.
    """
    label = label_column(recipe.columns, "number" if recipe.output_scaling else "category")
    return 1 if label.kind == "number" else len(class_names(recipe.columns))


def layer_shapes(recipe: NetworkRecipe) -> Shapes:
    """Return the shape of each trained layer's weight, from input to output, by the layer's name in the state dict."""
    shape = feature_shape(recipe.columns)
    outputs = count_outputs(recipe)
    if recipe.table:
        width = recipe.table.width
        encoded = recipe.table.bins + recipe.table.thresholds
        return {"layers.0": (width, encoded), "layers.2": (width, width), "layers.4": (outputs, width)}
    if recipe.network is SmallModel.MLP:
        return {"1": (MLP_WIDTH, math.prod(shape)), "3": (outputs, MLP_WIDTH)}
    channels = pairwise((math.prod(shape[:-2]), *CNN_CHANNELS))
    kernels = [(after, before, 3, 3) for before, after in channels]
    pooled = CNN_CHANNELS[-1] * (shape[-2] // 2) * (shape[-1] // 2)
    return dict(zip(("2", "4", "6", "8", "12"), [*kernels, (outputs, pooled)], strict=True))


def _can_read_columns(recipe: NetworkRecipe) -> bool:
    shape = feature_shape(recipe.columns)
    kinds = {column.kind for column in with_role(recipe.columns, "input")}
    if not kinds <= {"number", "category", "array", "image"} or not 0 < math.prod(shape) <= MAX_FEATURES:
        return False
    if recipe.network is SmallModel.CNN:
        return recipe.table is None and len(shape) in (2, 3) and min(shape[-2:]) >= 2
    return (len(shape) == 1) == (recipe.table is not None)


def _fits(recipe: NetworkRecipe, tensors: serialization.Tensors) -> bool:
    expected: Shapes = {}
    for layer, shape in layer_shapes(recipe).items():
        expected |= {f"{layer}.weight": shape, f"{layer}.bias": shape[:1]}
    if table := recipe.table:
        expected |= {f"encoding.{name}": (table.bins,) for name in ("bin_features", "bin_starts", "bin_widths")}
        expected |= {f"encoding.{name}": (table.thresholds,) for name in ("threshold_features", "thresholds")}
        expected |= {f"encoding.{name}": (table.bins + table.thresholds,) for name in ("means", "scales")}
    if {name: each.shape for name, each in tensors.items()} != expected:
        return False
    if any(each.dtype != (np.int32 if name in _INDICES else np.float32) for name, each in tensors.items()):
        return False
    features = math.prod(feature_shape(recipe.columns))
    return all(0 <= tensors[name].min() <= tensors[name].max() < features for name in _INDICES if name in tensors)
