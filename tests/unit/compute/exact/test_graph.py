"""A graph from a stranger is rejected, or runs within what was counted for it."""

import json
import tracemalloc

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.backends import executor, memory_bytes
from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.fused.instructions import SCRATCH_BYTES
from hydra_node.compute.exact.graph import MAX_BYTES, Graph, InvalidGraphError, Operator
from hydra_node.compute.exact.weights import encodings_of
from hydra_node.errors import HydraError
from tests.support.exact.comparison import run_everywhere


def doubling():
    builder = Builder()
    return builder.finish({"result": builder.input("values", ValueKind.FLOAT, (2, 3)) * 2})


def changed(*path, to):
    document = json.loads(doubling().to_bytes())
    parent = document
    for key in path[:-1]:
        parent = parent[key]
    parent[path[-1]] = to
    return json.dumps(document).encode()


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"[" * 100_000, id="nested"),
        pytest.param(b" " * (MAX_BYTES + 1), id="too long"),
        pytest.param(changed("version", to=2), id="another version"),
        pytest.param(changed("nodes", 2, "operator", to="exec"), id="unknown operator"),
        pytest.param(changed("nodes", 2, "dtype", to="int32"), id="wrong type"),
        pytest.param(changed("nodes", 2, "operands", 0, 0, to=2), id="cycle"),
        pytest.param(changed("nodes", 2, "operands", 0, 0, to=-1), id="negative node"),
        pytest.param(changed("nodes", 2, "operands", 0, 2, to=[3, -1]), id="negative stride"),
        pytest.param(changed("nodes", 2, "operands", 0, 3, to=1), id="one past the end"),
        pytest.param(changed("outputs", "result", 2, to=[2**62, 1]), id="overflowing stride"),
        pytest.param(changed("nodes", 0, "shape", to=[2**20, 2**20]), id="huge"),
        pytest.param(changed("nodes", 0, "name", to="\x1b[2J"), id="control characters"),
        pytest.param(changed("nodes", 0, "name", to="\U0001fae0"), id="a recent character"),
    ],
)
def test_an_invalid_graph_is_rejected(data):
    with pytest.raises(InvalidGraphError):
        Graph.from_bytes(data)


def leaves(parent):
    for key in parent if isinstance(parent, dict) else range(len(parent)):
        if isinstance(parent[key], dict | list):
            yield from leaves(parent[key])
        else:
            yield parent, key


@settings(max_examples=300, deadline=None)
@given(st.integers(0, 2**32 - 1).map(np.random.default_rng), st.sampled_from([1, 2]))
def test_a_corrupted_graph_is_rejected_or_runs_alike_everywhere(random, case):
    document = json.loads(bytes(self_test.vectors()[case].graph))
    places = list(leaves(document))
    parent, key = places[random.integers(len(places))]
    if isinstance(parent[key], int):
        parent[key] = int(random.choice([0, 1, -1, parent[key] - 1, parent[key] + 1, parent[key] // 2, 2**31]))
    else:
        parent[key] = str(random.choice([*Operator, "int32", "float32"]))
    try:
        graph = Graph.from_bytes(json.dumps(document).encode())
    except InvalidGraphError:
        return
    types = graph.inputs.items()
    run_everywhere(graph, {name: random.normal(0, 5, shape).astype(dtype.value) for name, (dtype, shape) in types})


def test_a_small_graph_cannot_hide_a_large_cost():
    builder = Builder()
    ones = builder.constant(1.0).expand((1, 40_000, 40_000))
    graph = builder.finish({"result": matmul(ones, ones).sum([1, 2])})
    assert len(graph.to_bytes()) < 1000
    assert graph.operations >= 40_000**3
    assert memory_bytes([graph], {}) >= 4 * 40_000**2


def test_a_run_allocates_what_was_counted():
    builder = Builder()
    weight = builder.input("weight", ValueKind.FLOAT, (1, 512, 512))
    values = builder.input("values", ValueKind.FLOAT, (1, 2048, 512))
    for _ in range(10):
        values = matmul(values, weight).apply(Operator.SIN)
    graph = builder.finish({"result": values.sum([1, 2])})
    frozen, inputs = {"weight": np.ones((1, 512, 512), np.float32)}, {"values": np.ones((1, 2048, 512), np.float32)}
    counted = memory_bytes([graph], encodings_of(frozen))
    assert counted < 4 * inputs["values"].nbytes, "the layers reuse each other's memory"

    self_test.check()
    tracemalloc.start()
    executor(frozen).run(graph, inputs)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert counted / 2 < peak < counted + 2 * SCRATCH_BYTES


@pytest.mark.parametrize(
    "values",
    [None, np.zeros((2, 3)), np.zeros((2, 2), np.float32), np.zeros((3, 2), np.float32).T, np.zeros((2, 3), ">f4")],
)
def test_a_wrong_array_is_refused_by_name(values):
    with pytest.raises(HydraError, match="'values'"):
        executor({}).run(doubling(), {"values": values})


def test_a_thread_that_flushes_subnormals_is_refused():
    if not torch.set_flush_denormal(True):
        return
    try:
        with pytest.raises(HydraError, match="so its results would"):
            executor({}).run(doubling(), {"values": np.zeros((2, 3), np.float32)})
    finally:
        torch.set_flush_denormal(False)
