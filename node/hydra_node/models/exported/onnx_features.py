"""`datasets.features.to_features` in ONNX operators: from one input for each column to the features of a network.

Numbers and dates stay in float64 until they are standardized, as in training. In float32, all values within about two
minutes of a timestamp would be equal.
"""

from collections.abc import Mapping
from itertools import groupby
from typing import NamedTuple

import numpy as np
from onnx import TensorProto

from hydra_node.datasets import dates
from hydra_node.datasets.columns import Column
from hydra_node.datasets.readers import values
from hydra_node.models.exported.onnx_graph import ML_DOMAIN, OnnxGraph

_MISSING_INDEX = -1
_UNKNOWN_INDEX = -2
_GRAY_WEIGHTS = np.array([19595, 38470, 7471], np.float32) / 65536  # of red, green and blue, as in Pillow


class EncodedInputs(NamedTuple):
    """The flat `features` (N, features), and for each categorical input whether its value is `unknown` (N, 1)."""

    features: str
    unknown: list[str]


def encode_inputs(graph: OnnxGraph, inputs: Mapping[str, Column]) -> EncodedInputs:
    """Declare the graph's inputs, given the column that each stands for, and encode them."""
    parts = []
    unknown = []
    for are_numbers, adjacent in groupby(inputs.items(), lambda each: each[1].kind == "number" and not each[1].date):
        if are_numbers:  # together, because a runtime is slow to load several nodes for each of thousands of columns
            parts.append(_encode_numbers(graph, dict(adjacent)))
            continue
        for name, column in adjacent:
            if column.kind == "category":
                index = _look_up_category(graph, name, column)
                parts.append(graph.apply("Equal", index, np.arange(len(column.names))))
                unknown.append(graph.apply("Equal", index, _UNKNOWN_INDEX))
            elif column.date:
                parts.append(_encode_date(graph, name, column))
            elif column.kind == "image":
                parts.append(_encode_image(graph, name, column))
            else:
                parts.append(_encode_array(graph, name, column))
    return EncodedInputs(_join(graph, *parts), unknown)


def _join(graph: OnnxGraph, *parts: str) -> str:
    """Concatenate values (N, width) of any types, in float32."""
    return graph.apply("Concat", *(graph.apply("Cast", part, to=TensorProto.FLOAT) for part in parts), axis=1)


def _add_cells(graph: OnnxGraph, name: str, element_type: int) -> str:
    """Declare an input (N,), and return it as (N, 1)."""
    return graph.apply("Flatten", graph.add_input(name, element_type))


def _is_nan(graph: OnnxGraph, numbers: str) -> str:
    return graph.apply("Not", graph.apply("Equal", numbers, numbers))  # older runtimes lack IsNaN for float64


def _encode_numbers(graph: OnnxGraph, inputs: Mapping[str, Column]) -> str:
    numbers = graph.apply("Concat", *(_add_cells(graph, name, TensorProto.DOUBLE) for name in inputs), axis=1)
    is_missing = _is_nan(graph, numbers)
    centered = graph.apply("Sub", numbers, [column.mean for column in inputs.values()])
    standardized = graph.apply("Div", centered, [column.scale for column in inputs.values()])
    filled = graph.apply("Where", is_missing, 0.0, standardized)
    order = []
    for index, column in enumerate(inputs.values()):
        order.append(index)
        if column.missing:
            order.append(len(inputs) + index)
    return graph.apply("Gather", _join(graph, filled, is_missing), order, axis=1)


def _look_up_category(graph: OnnxGraph, name: str, column: Column) -> str:
    indices = dict.fromkeys(sorted(values.MISSING), _MISSING_INDEX) | values.index_spellings(column.names)
    for index, category in enumerate(column.names):
        as_float = f"{category}.0"  # pandas turns whole numbers into floats if their column has a gap
        if values.to_name(as_float) == category:
            indices.setdefault(as_float, index)
    return graph.apply(
        "LabelEncoder",
        _add_cells(graph, name, TensorProto.STRING),
        domain=ML_DOMAIN,
        keys_strings=list(indices),
        values_int64s=list(indices.values()),
        default_int64=_UNKNOWN_INDEX,
    )


def _encode_date(graph: OnnxGraph, name: str, column: Column) -> str:
    given = _add_cells(graph, name, TensorProto.DOUBLE)
    is_missing = _is_nan(graph, given)
    seconds = graph.apply("Where", is_missing, 0.0, given)
    deviations = graph.apply("Div", graph.apply("Sub", seconds, column.mean), column.scale)
    trend = graph.apply("Clip", deviations, -float(dates.MAX_DEVIATIONS), float(dates.MAX_DEVIATIONS))

    # Only for integers is the result of Mod positive before 1970.
    whole_seconds = graph.apply("Cast", seconds, to=TensorProto.INT64)
    periods = np.array([dates.YEAR, dates.YEAR, dates.DAY, dates.DAY])
    shifted = graph.apply("Add", whole_seconds, [0, dates.YEAR // 4, 0, dates.DAY // 4])
    elapsed = graph.apply("Cast", graph.apply("Mod", shifted, periods), to=TensorProto.DOUBLE)
    quarters = graph.apply("Div", elapsed, periods / 4)
    waves = graph.apply("Sub", graph.apply("Abs", graph.apply("Sub", quarters, 2.0)), 1.0)
    weekday = graph.apply("Div", graph.apply("Mod", whole_seconds, dates.WEEK), dates.DAY)

    known = _join(graph, trend, waves, graph.apply("Equal", weekday, np.arange(7)))
    return _join(graph, graph.apply("Where", is_missing, np.float32(0), known), is_missing)


def _encode_image(graph: OnnxGraph, name: str, column: Column) -> str:
    photos = graph.add_input(name, TensorProto.UINT8, (None, None, 3))
    channels_first = graph.apply("Transpose", graph.apply("Cast", photos, to=TensorProto.FLOAT), perm=[0, 3, 1, 2])
    size = graph.apply("Concat", graph.apply("Shape", channels_first, end=2), column.shape[:2], axis=0)
    pixels = graph.apply("Resize", channels_first, "", "", size, mode="linear", antialias=1, exclude_outside=1)
    if len(column.shape) == 2:
        pixels = graph.apply("ReduceSum", graph.apply("Mul", pixels, _GRAY_WEIGHTS.reshape(3, 1, 1)), [1])
    rounded = graph.apply("Floor", graph.apply("Add", pixels, np.float32(0.5)))
    return graph.apply("Flatten", graph.apply("Div", rounded, np.float32(255)))


def _encode_array(graph: OnnxGraph, name: str, column: Column) -> str:
    flat = graph.apply("Flatten", graph.add_input(name, TensorProto.FLOAT, column.shape))
    return graph.apply("Div", graph.apply("Sub", flat, np.float32(column.mean)), np.float32(column.scale))
