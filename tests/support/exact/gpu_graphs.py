"""Graphs with what random graphs seldom have: deep products, and products with chains and reductions beside them.

Each function returns a graph, its changing inputs and its frozen ones.
"""

import numpy as np

from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.weights import Encoding, encode


def product_graph():
    """Four deep products with one weight, whose results of 192 kB are alive together."""
    builder = Builder()
    values = builder.input("values", ValueKind.FLOAT, (1, 70, 130))
    weight = builder.input("weight", ValueKind.FLOAT, (1, 700, 130))
    products = [matmul(values + shift, weight) for shift in range(4)]
    return _with_arrays(builder.finish({"result": sum(products[1:], products[0]), "sums": products[0].sum([2])}))


def adapted_layers():
    """The forward and backward pass of two normalized layers with low-rank adapters."""
    builder, tokens, width, rank = Builder(), 136, 132, 4
    hidden, layers, outputs = builder.input("values", ValueKind.FLOAT, (1, tokens, width)), [], {}
    for number in range(2):
        weight = builder.input(f"weight {number}", ValueKind.FLOAT, (1, width, width))
        down = builder.input(f"state/down {number}", ValueKind.FLOAT, (1, rank, width))
        up = builder.input(f"state/up {number}", ValueKind.FLOAT, (1, width, rank))
        normalized = hidden / (hidden * hidden).sum([2]).apply(Operator.SQRT)
        low = matmul(normalized, down)
        gate = 1 / (1 + (matmul(normalized, weight) + matmul(low, up) * 2).apply(Operator.EXP))
        hidden = hidden + gate
        layers.append((number, weight, down, up, normalized, low, gate))
    gradient = hidden - hidden.max([1])
    for number, weight, down, up, normalized, low, gate in reversed(layers):
        inner = gradient * gate * (gate - 1)
        of_low = matmul(inner, up.move(1, 2))
        outputs[f"up {number}"] = matmul(inner.move(1, 2), low.move(1, 2))
        outputs[f"down {number}"] = matmul(of_low.move(1, 2), normalized.move(1, 2))
        gradient = gradient + matmul(inner, weight.move(1, 2)) + matmul(of_low, down.move(1, 2))
    return _with_arrays(builder.finish(outputs))


def _with_arrays(graph):
    random = np.random.default_rng(0)
    arrays = {name: random.standard_normal(shape, np.float32) for name, (_, shape) in graph.inputs.items()}
    encodings = {"weight": Encoding.BFLOAT16, "weight 0": Encoding.BLOCK4, "weight 1": Encoding.BLOCK8}
    frozen = {name: encode(arrays.pop(name), encodings[name]) for name in graph.inputs if name in encodings}
    return graph, arrays, frozen
