"""Write an `mlp`, a `cnn` or their baseline as one ONNX graph, from its raw columns to its predictions.

All operators are chosen here. A stranger's job supplies only checked tensors, names and sizes, so this needs no
sandbox. The graph is built with the `onnx` package, because `torch.onnx` cannot encode columns of strings.
"""

import json
import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from onnx import TensorProto

from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.features import feature_shape
from hydra_node.datasets.readers.values import MISSING
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel
from hydra_node.models.exported.onnx_features import encode_inputs
from hydra_node.models.exported.onnx_graph import ML_DOMAIN, OnnxGraph
from hydra_node.models.exported.small_model import LEAF
from hydra_node.models.exported.weights import layer_shapes, read_network
from hydra_node.models.options import class_names
from hydra_node.models.recipe import NetworkRecipe, SmallModel

ONNX_FILE = "model.onnx"
_OUTPUTS = ("label", "probabilities", "value", "unknown")
_MAX_WEIGHT_BYTES = 1_500_000_000  # a protobuf message holds 2 GiB

_log = logging.getLogger(__name__)

Tensors = dict[str, NDArray[Any]]


def write_onnx(folder: Path, recipe: NetworkRecipe) -> None:
    """Add model.onnx to the exported folder of a network or its baseline, unless the weights are too large for that.

    Raises:
        HydraError: The weights do not fit their recipe.
    """
    if baseline := BaselineModel.read(folder):  # which predicts in the label's unit
        _write_graph(folder, recipe, partial(_apply_baseline, baseline), None if baseline.classes else (1.0, 0.0))
        return
    recipe, tensors = read_network(folder)
    if sum(each.nbytes for each in tensors.values()) > _MAX_WEIGHT_BYTES:
        _log.warning("the export has no %s, which holds at most %g GB", ONNX_FILE, _MAX_WEIGHT_BYTES / 1e9)
        return
    _write_graph(folder, recipe, partial(_apply_network, recipe, tensors), recipe.output_scaling)


def _write_graph(
    folder: Path, recipe: NetworkRecipe, apply: Callable[[OnnxGraph, str], str], scaling: tuple[float, float] | None
) -> None:
    """Write a graph in which `apply` maps the features to logits, or to a number that has the given `scaling`."""
    inputs = _name_inputs(with_role(recipe.columns, "input"))
    graph = OnnxGraph(reserved=inputs)
    features, unknown = encode_inputs(graph, inputs)
    outputs = apply(graph, features)

    metadata = {
        "columns": json.dumps([_describe_input(name, column) for name, column in inputs.items()]),
        "gaps": json.dumps(sorted(MISSING)),
    }
    if scaling:
        scale, mean = scaling
        standardized = graph.apply("Cast", graph.apply("Squeeze", outputs, [1]), to=TensorProto.DOUBLE)
        value = graph.apply("Add", graph.apply("Mul", standardized, scale), mean)
        graph.add_output("value", value, TensorProto.DOUBLE)
    else:
        classes = class_names(recipe.columns)
        metadata["classes"] = json.dumps(classes)
        best = graph.apply("ArgMax", outputs, axis=1, keepdims=0)
        graph.add_output("label", graph.apply("Gather", np.array(classes, object), best), TensorProto.STRING)
        graph.add_output("probabilities", graph.apply("Softmax", outputs), TensorProto.FLOAT, [len(classes)])
    if unknown:
        graph.add_output("unknown", graph.apply("Concat", *unknown, axis=1), TensorProto.BOOL, [len(unknown)])
    (folder / ONNX_FILE).write_bytes(graph.serialize(metadata))


def _name_inputs(columns: Sequence[Column]) -> dict[str, Column]:
    """Name each input like its column. Underscores are appended to a name that is empty or that an output has."""
    forbidden = {"", *_OUTPUTS}
    taken = forbidden | {column.name for column in columns}
    inputs = {}
    for column in columns:
        name = column.name
        while column.name in forbidden and name in taken:
            name += "_"
        inputs[name] = column
    return inputs


def _describe_input(name: str, column: Column) -> dict[str, object]:
    details = {"categories": column.names, "shape": column.shape, "is_date": bool(column.date)}
    present = {key: value for key, value in details.items() if value}
    return {"name": column.name, "input": name, "kind": column.kind, **present}


def _apply_baseline(model: BaselineModel, graph: OnnxGraph, features: str) -> str:
    """Add the operators of `BaselineModel.predict`, up to the scores."""
    arrays = model.arrays
    if model.method is not BaselineMethod.BOOSTING:
        return graph.apply("Gemm", features, arrays["weight"], arrays["bias"], transB=1)
    # ONNX numbers the nodes within each tree.
    is_leaf = arrays["feature"] == LEAF
    trees = np.searchsorted(arrays["root"], np.arange(len(is_leaf)), side="right") - 1
    roots = arrays["root"][trees]
    nodes = np.arange(len(is_leaf)) - roots
    return graph.apply(
        "TreeEnsembleRegressor",
        features,
        domain=ML_DOMAIN,
        n_targets=len(arrays["bias"]),
        base_values=arrays["bias"].tolist(),
        nodes_treeids=trees.tolist(),
        nodes_nodeids=nodes.tolist(),
        nodes_modes=np.where(is_leaf, "LEAF", "BRANCH_LEQ").tolist(),
        nodes_featureids=np.where(is_leaf, 0, arrays["feature"]).tolist(),
        nodes_values=arrays["threshold"].tolist(),
        nodes_truenodeids=(arrays["left"] - roots).tolist(),
        nodes_falsenodeids=(arrays["right"] - roots).tolist(),
        target_treeids=trees[is_leaf].tolist(),
        target_nodeids=nodes[is_leaf].tolist(),
        target_ids=arrays["output"][trees[is_leaf]].tolist(),
        target_weights=arrays["value"][is_leaf].tolist(),
    )


def _apply_network(recipe: NetworkRecipe, tensors: Tensors, graph: OnnxGraph, features: str) -> str:
    if recipe.table:
        features = _apply_table_encoding(graph, tensors, features)
    return _apply_layers(graph, recipe, tensors, features)


def _apply_table_encoding(graph: OnnxGraph, tensors: Tensors, features: str) -> str:
    """Add the operators of `TableEncoding.forward`."""
    buffers = {name.removeprefix("encoding."): each for name, each in tensors.items()}
    binned = graph.apply("Gather", features, buffers["bin_features"], axis=1)
    position_in_bin = graph.apply("Div", graph.apply("Sub", binned, buffers["bin_starts"]), buffers["bin_widths"])
    clamped = graph.apply("Clip", position_in_bin, np.float32(0), np.float32(1))
    compared = graph.apply("Gather", features, buffers["threshold_features"], axis=1)
    is_above = graph.apply("Cast", graph.apply("Greater", compared, buffers["thresholds"]), to=TensorProto.FLOAT)
    encoded = graph.apply("Concat", clamped, is_above, axis=1)
    return graph.apply("Mul", graph.apply("Sub", encoded, buffers["means"]), buffers["scales"])


def _apply_layers(graph: OnnxGraph, recipe: NetworkRecipe, tensors: Tensors, values: str) -> str:
    """Add the trained layers, and return logits (N, classes) or standardized numbers (N, 1)."""
    *hidden, last = ((tensors[f"{name}.weight"], tensors[f"{name}.bias"]) for name in layer_shapes(recipe))
    if recipe.network is SmallModel.CNN:
        *channels, height, width = feature_shape(recipe.columns)
        values = graph.apply("Reshape", values, [-1, math.prod(channels), height, width])
        for layer in hidden:
            values = graph.apply("Relu", graph.apply("Conv", values, *layer, pads=[1, 1, 1, 1]))
        values = graph.apply("Flatten", graph.apply("MaxPool", values, kernel_shape=[2, 2], strides=[2, 2]))
    else:
        for layer in hidden:
            values = graph.apply("Relu", graph.apply("Gemm", values, *layer, transB=1))
    return graph.apply("Gemm", values, *last, transB=1)
