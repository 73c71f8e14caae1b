"""What runs an exported `mlp` or `cnn`, or its free baseline, without Hydra: a description, and the card's code."""

import json
from importlib import resources
from pathlib import Path
from typing import Any

import msgspec

from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.features import feature_shape
from hydra_node.datasets.readers import values
from hydra_node.models.exported.baseline_model import BASELINE_FILE
from hydra_node.models.exported.small_model import DESCRIPTION_FILE
from hydra_node.models.exported.weights import layer_shapes, read_network
from hydra_node.models.recipe import WEIGHTS_FILE, NetworkRecipe, SmallModel


def copy_of(module: str) -> str:
    """Return the code of a `module` of this package that imports nothing from Hydra, without its docstring."""
    source = resources.files("hydra_node.models.exported").joinpath(f"{module}.py").read_text(encoding="utf-8")
    _, _, code = source.split('"""', 2)
    return code


def usage_code() -> str:
    """Return Python code that defines `predict`, to be run in the exported folder. It is the same for every model."""
    return f'# pip install pandas pillow safetensors{copy_of("small_model")}\n\npredict = Predictor.load(".").predict\n'


def write_description(folder: Path, recipe: NetworkRecipe) -> None:
    """Add the file from which `small_model` learns a model's columns, layers and classes to the model's folder.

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
    """Return a column's fields, the spellings of its `gaps`, and the `indices` of its categories by their spellings."""
    indices = values.index_spellings(column.names)
    for index, category in enumerate(column.names):
        as_float = f"{category}.0"  # pandas turns whole numbers into floats if their column has a gap
        if values.to_name(as_float) == category:
            indices.setdefault(as_float, index)
    return msgspec.structs.asdict(column) | {"indices": indices, "gaps": sorted(values.MISSING)}
