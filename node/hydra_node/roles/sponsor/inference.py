"""Inference with an exported `mlp` or `cnn`."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from hydra_node.compute.engine import serialization
from hydra_node.datasets.columns import with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import feature_shape, to_features
from hydra_node.datasets.readers.values import converter
from hydra_node.errors import UnsupportedModelError
from hydra_node.roles.sponsor.planning import networks
from hydra_node.roles.sponsor.planning.options import class_names
from hydra_node.roles.sponsor.planning.recipe import RECIPE_KEY, WEIGHTS_FILE, NetworkRecipe, decode_recipe


def load_exported(path: str | Path) -> nn.Module:
    """Load an exported `mlp` or `cnn`. A transformers model loads with `from_pretrained` instead.

    Args:
        path: Folder or .safetensors file written by `hydra-node job export`.

    Returns:
        A CPU module in eval mode that maps normalized features of shape (N, ...) to logits of shape (N, classes).

    Raises:
        InvalidTensorsError: The file is not valid safetensors.
        UnsupportedModelError: The file holds another kind of model, or its tensors do not match its description.
    """
    return _load(Path(path))[0]


def classify(path: str | Path, rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """Predict class names with an exported `mlp` or `cnn`, encoding the inputs as in training.

    Args:
        path: Folder or .safetensors file written by `hydra-node job export`.
        rows: At least one row with a value for each input column, as in the source data. None is a missing value, and
            an image is the bytes of its file.

    Returns:
        The most likely class of each row.

    Raises:
        InvalidDataError: A column is absent or a value does not fit it.
    """
    module, recipe = _load(Path(path))
    inputs = with_role(recipe.columns, "input")
    converted: list[dict[str, Any]] = [{} for _ in rows]
    for column in inputs:
        convert = converter(column)
        for index, row in enumerate(rows):
            try:
                converted[index][column.name] = convert(row[column.name])
            except (KeyError, ValueError, TypeError) as error:
                reason = "absent" if isinstance(error, KeyError) else error
                raise InvalidDataError(f"row {index + 1}, column {column.name!r}: {reason}") from error
    features, _ = to_features(inputs, converted)
    with torch.no_grad():
        logits = module(torch.from_numpy(features))
    names = class_names(recipe.columns)
    return [names[index] for index in logits.argmax(dim=1)]


def _load(path: Path) -> tuple[nn.Module, NetworkRecipe]:
    if path.is_dir():
        path /= WEIGHTS_FILE
    tensors, metadata = serialization.load(path.read_bytes())
    recipe = decode_recipe(metadata[RECIPE_KEY].encode()) if RECIPE_KEY in metadata else None
    if not isinstance(recipe, NetworkRecipe):
        raise UnsupportedModelError(
            f"{path} is not an exported mlp or cnn", remedy="load it with from_pretrained or load_state_dict"
        )
    # The recipe's sizes are untrusted, so nothing is allocated for them: the module takes over the file's tensors.
    with torch.device("meta"):
        module = networks.build(recipe.network, feature_shape(recipe.columns), len(class_names(recipe.columns)))
    try:
        module.load_state_dict({name: torch.from_numpy(each) for name, each in tensors.items()}, assign=True)
    except RuntimeError as error:
        raise UnsupportedModelError(f"the tensors in {path} do not match its {recipe.network}") from error
    return module.eval(), recipe
