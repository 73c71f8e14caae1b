"""Grow an exported `mlp` or `cnn` to fit new data, without changing what it predicts."""

from collections.abc import Iterator, Sequence

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from hydra_node.datasets.columns import Column, abbreviate, with_role
from hydra_node.datasets.features import feature_shape
from hydra_node.models.exported.weights import ExportedNetwork, count_outputs, layer_shapes
from hydra_node.models.options import InvalidRequestError
from hydra_node.models.tables.encoding import TableEncoding


def check_extension(known: Sequence[Column], columns: Sequence[Column]) -> None:
    """Raise InvalidRequestError unless `columns` are the `known` ones, with at most further categories and gaps."""
    if len(known) != len(columns) or not all(map(_is_extended, known, columns)):
        raise InvalidRequestError(
            "the data was not read with the columns of the model",
            expected=abbreviate([column.name for column in known], 20),
            remedy="start anew, with --model mlp or --model cnn",
        )


def _is_extended(known: Column, column: Column) -> bool:
    reduced = replace(column, names=column.names[: len(known.names)], missing=known.missing, dtype=known.dtype)
    return reduced == known and column.missing >= known.missing


def describe_changes(known: Sequence[Column], columns: Sequence[Column], classes: set[int]) -> Iterator[str]:
    """Say what a model with the `known` columns gains and may lose by training on rows of these `classes`."""
    for old, new in zip(known, columns, strict=True):
        if added := new.names[len(old.names) :]:
            yield f"new to the model in column {new.name!r}: {abbreviate(added)}"
        absent = [name for index, name in enumerate(old.names) if index not in classes]
        if old.role == "label" and absent:
            yield f"WARNING: the model will unlearn the classes that --data lacks: {abbreviate(absent)}"


def grow(start: ExportedNetwork, columns: tuple[Column, ...], fitted: TableEncoding | None) -> ExportedNetwork:
    """Return a network for `columns` that gives the known classes the same logits as `start`, and prefers no new one.

    Args:
        start: The exported network.
        columns: The new data's columns, which have passed `check_extension`.
        fitted: For a table, the encoding that a new network would have on the new data.
    """
    recipe, tensors = _grow_encoding(start, columns, fitted) if fitted else start
    recipe = replace(recipe, columns=columns)
    new_classes = count_outputs(recipe) - count_outputs(start.recipe)
    *_, last = layer_shapes(recipe)
    head = {}
    for name in (f"{last}.weight", f"{last}.bias"):
        # A new class gets the mean of the known logits, which never exceeds the largest. Zero or a random one could.
        mean = tensors[name].mean(axis=0, keepdims=True)
        head[name] = np.concatenate([tensors[name], mean.repeat(new_classes, axis=0)])
    return ExportedNetwork(recipe, tensors | head)


def _grow_encoding(start: ExportedNetwork, columns: Sequence[Column], fitted: TableEncoding) -> ExportedNetwork:
    """Add the fitted bins for what the old ones cannot see: new categories, first gaps and numbers out of range."""
    layout = start.recipe.table
    assert layout is not None
    tensors = dict(start.tensors)
    moved = _locate_known_features(start.recipe.columns, columns)
    for name in ("encoding.bin_features", "encoding.threshold_features"):
        tensors[name] = moved[tensors[name]]

    lowest = np.full(feature_shape(columns), np.inf)
    highest = -lowest
    starts = tensors["encoding.bin_starts"]
    np.minimum.at(lowest, tensors["encoding.bin_features"], starts)
    np.maximum.at(highest, tensors["encoding.bin_features"], starts + tensors["encoding.bin_widths"])
    features = fitted.bin_features.numpy()
    centers = (fitted.bin_starts + fitted.bin_widths / 2).numpy()
    added = np.flatnonzero((centers < lowest[features]) | (centers > highest[features]))

    for name in ("bin_features", "bin_starts", "bin_widths", "means", "scales"):
        new_values = fitted.get_buffer(name).numpy()[added]
        tensors[f"encoding.{name}"] = np.concatenate([new_values, tensors[f"encoding.{name}"]])
    # With weights of zero, the added bins have no effect until they are trained.
    tensors["layers.0.weight"] = np.pad(tensors["layers.0.weight"], [(0, 0), (len(added), 0)])
    return ExportedNetwork(replace(start.recipe, table=replace(layout, bins=layout.bins + len(added))), tensors)


def _locate_known_features(known: Sequence[Column], columns: Sequence[Column]) -> NDArray[np.int32]:
    """Return the new index of each known feature. Within a column, further features follow the known ones."""
    indices = []
    start = 0
    for old, new in zip(with_role(known, "input"), with_role(columns, "input"), strict=True):
        indices.append(start + np.arange(np.prod(feature_shape([old]))))
        start += int(np.prod(feature_shape([new])))
    return np.concatenate(indices).astype(np.int32)
