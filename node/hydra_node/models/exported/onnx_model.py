"""Write an `mlp`, a `cnn` or their free baseline as one ONNX graph, from its raw columns to its predictions.

All operators are chosen here. A stranger's job supplies only checked tensors, names and sizes, so this needs no
sandbox.
"""

import json
import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import numpy as np
from onnx import TensorProto

from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.features import feature_shape
from hydra_node.datasets.readers.values import MISSING
from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.free_model import LEAF, FreeMethod, FreeModel
from hydra_node.models.exported.onnx_features import encode_inputs
from hydra_node.models.exported.onnx_graph import ML_DOMAIN, OnnxGraph
from hydra_node.models.exported.usage import ONNX_FILE
from hydra_node.models.exported.weights import ExportedNetwork, layer_shapes, read_network
from hydra_node.models.options import class_names
from hydra_node.models.recipe import WEIGHTS_FILE, NetworkRecipe, SmallModel

_OUTPUTS = ("label", "probabilities", "value", "unknown")
_MAX_WEIGHT_BYTES = 1_500_000_000  # a protobuf message holds 2 GiB


def write_onnx(folder: Path) -> None:
    """Add model.onnx to a folder with a network's weights. Raises HydraError if they do not fit their recipe."""
    if (folder / WEIGHTS_FILE).stat().st_size > _MAX_WEIGHT_BYTES:
        raise UnsupportedModelError(
            "the model is too large for an ONNX file",
            expected=f"at most {_MAX_WEIGHT_BYTES / 1e9:g} GB",
            remedy="export only its weights, with --out FILE.safetensors",
        )
    network = read_network(folder)
    _write_graph(folder, network.recipe, partial(_apply_network, network), network.recipe.output_scaling)


def write_free_onnx(folder: Path, recipe: NetworkRecipe, model: FreeModel) -> None:
    """Write a free model as model.onnx, with the same inputs and outputs as the network that `recipe` describes."""
    _write_graph(folder, recipe, partial(_apply_free_model, model), None if model.classes else (1.0, 0.0))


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
    details = {"categories": column.names, "shape": column.shape}
    present = {key: value for key, value in details.items() if value}
    return {"name": column.name, "input": name, "kind": column.kind, **present}


def _apply_free_model(model: FreeModel, graph: OnnxGraph, features: str) -> str:
    """Add the operators of `FreeModel.predict`, up to the scores."""
    arrays = model.arrays
    if model.method is not FreeMethod.BOOSTING:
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


def _apply_network(network: ExportedNetwork, graph: OnnxGraph, features: str) -> str:
    if network.recipe.table:
        features = _apply_table_encoding(graph, network, features)
    return _apply_layers(graph, network, features)


def _apply_table_encoding(graph: OnnxGraph, network: ExportedNetwork, features: str) -> str:
    """Add the operators of `TableEncoding.forward`."""
    buffers = {name.removeprefix("encoding."): each for name, each in network.tensors.items()}
    binned = graph.apply("Gather", features, buffers["bin_features"], axis=1)
    position_in_bin = graph.apply("Div", graph.apply("Sub", binned, buffers["bin_starts"]), buffers["bin_widths"])
    clamped = graph.apply("Clip", position_in_bin, np.float32(0), np.float32(1))
    compared = graph.apply("Gather", features, buffers["threshold_features"], axis=1)
    is_above = graph.apply("Cast", graph.apply("Greater", compared, buffers["thresholds"]), to=TensorProto.FLOAT)
    encoded = graph.apply("Concat", clamped, is_above, axis=1)
    return graph.apply("Mul", graph.apply("Sub", encoded, buffers["means"]), buffers["scales"])


def _apply_layers(graph: OnnxGraph, network: ExportedNetwork, values: str) -> str:
    """Add the trained layers, and return logits (N, classes) or standardized numbers (N, 1)."""
    recipe, tensors = network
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
