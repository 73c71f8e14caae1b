"""A compiled chain gives the bits of the reference, whatever its operations and however its operands lie in memory."""

import numpy as np
import pytest

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, concat
from hydra_node.compute.exact.fused import executor as fused
from hydra_node.compute.exact.fused import jit, planner
from hydra_node.compute.exact.graph import Operator
from tests.support.exact.comparison import run_everywhere


@pytest.fixture(autouse=True)
def compiled(monkeypatch):
    """Compile even the smallest chain, and return the list of those that executors have linked."""
    chains = []
    compile_chain = jit.compile_chain

    def record(chain):
        address = compile_chain(chain)
        chains.extend([chain] if address else [])
        return address

    monkeypatch.setattr(planner, "_MIN_COMPILED_WORK", 0)
    monkeypatch.setattr(jit, "compile_chain", record)
    return chains


def test_the_known_results_hold_for_every_operator(compiled):
    for vector in self_test.vectors():
        graph, inputs, frozen = vector.decode()
        outputs = executor(frozen).run(graph, inputs)
        assert {name: self_test.digest(each) for name, each in outputs.items()} == vector.digests, vector.name
    assert compiled


@pytest.mark.parametrize("shape", [(1, 1, 1), (2, 3, 15), (3, 5, 33), (2, 700, 47), (3, 2, 20_001)])
def test_rows_of_any_length_with_broadcast_and_sliced_operands(compiled, shape):
    planes, rows, columns = shape
    random = np.random.default_rng(0)
    shapes = {"wide": (planes, rows, columns + 2), "bias": (columns,), "scale": (planes, rows, 1)}
    inputs = {name: random.standard_normal(each).astype(np.float32) for name, each in shapes.items()}
    builder = Builder()
    wide, bias, scale = (builder.input(name, ValueKind.FLOAT, each) for name, each in shapes.items())
    shifted = wide.narrow(2, 1, columns) + bias
    result = (shifted * scale).apply(Operator.EXP) - shifted
    run_everywhere(builder.finish({"joined": concat([result, shifted], 2), "sums": result.sum([2])}), inputs)
    assert compiled


def test_a_browser_gets_no_address_of_a_compiled_chain():
    builder = Builder()
    graph = builder.finish({"result": builder.input("values", ValueKind.FLOAT, (40,)) * 3})
    plan = planner.plan(graph, {})
    before = plan.code.tolist()
    executor({}).run(graph, {"values": np.ones(40, np.float32)})
    assert plan.portable_code().tolist() == before != plan.code.tolist()


def test_a_graph_of_many_different_chains_cannot_keep_the_compiler_busy(compiled, monkeypatch):
    monkeypatch.setattr(fused, "COMPILE_SECONDS", 0.05)
    builder = Builder()
    values = builder.input("values", ValueKind.FLOAT, (40,))
    outputs = {str(count): sum([values] * count, start=values) for count in range(1, 30)}
    run_everywhere(builder.finish(outputs), {"values": np.arange(40, dtype=np.float32)})
    assert 0 < len(set(compiled)) < 20


def test_a_chain_that_would_take_long_to_compile_is_interpreted(compiled):
    builder = Builder()
    values = builder.input("values", ValueKind.FLOAT, (40,))
    for _ in range(60):
        values = values.apply(Operator.SIN)
    run_everywhere(builder.finish({"result": values}), {"values": np.arange(40, dtype=np.float32)})
    assert max(map(len, compiled)) < 10
