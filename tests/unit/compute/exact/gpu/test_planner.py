"""A GPU's plan gives the CPU's bits in every order that it allows, and moves few bytes. No driver is needed."""

import random

import numpy as np
import pytest

from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.gpu import emulation, placement, planner
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.miniature import Miniature
from hydra_node.compute.exact.gpu.renderer import render
from hydra_node.compute.exact.gpu.source import GpuTarget
from hydra_node.compute.exact.graph import Operator
from hydra_node.compute.exact.weights import encodings_of, stored_array
from tests.support.exact.gpu_graphs import adapted_layers, product_graph
from tests.support.exact.random_graphs import random_graph
from tests.support.seeds import SEED

TARGET = GpuTarget(("opencl",), processors=2, shared_bytes=1 << 16, launch_products=1 << 40)
SEEDS = range(40 * SEED, 40 * (SEED + 1))


def any_order(dependencies, draw):
    """Yield the launches in an order that prefers late ones, so that a missing dependency shows."""
    done, waiting = set(), list(range(len(dependencies)))
    while waiting:
        ready = [each for each in waiting if done.issuperset(dependencies[each])]
        chosen = draw.choice([ready[-1], ready[-1], draw.choice(ready)])
        waiting.remove(chosen)
        done.add(chosen)
        yield chosen


def assert_plan_gives_the_bits_of_the_cpu(graph, inputs, frozen):
    plan = planner.plan(graph, encodings_of(frozen))
    layout = plan.placement
    arena = np.full(layout.nbytes // 4, 0x12345678, np.int32)
    contents = {buffer: arena[at // 4 : (at + buffer.nbytes) // 4] for buffer, at in layout.offsets.items()}
    contents |= {buffer: stored_array(frozen[buffer.name]).reshape(-1) for buffer in layout.frozen}
    contents |= {each: contents[each].view(np.int32) for each in layout.frozen if contents[each].itemsize == 4}
    for buffer in layout.inputs:
        contents[buffer][:] = inputs[buffer.name].reshape(-1).view(np.int32)
    for number in any_order(layout.dependencies, random.Random(SEED)):
        emulation.emulate(plan.launches[number], contents)

    expected = executor(frozen).run(graph, inputs)
    assert {buffer.name for buffer in layout.outputs} == expected.keys()
    for buffer in layout.outputs:
        total = expected[buffer.name].reshape(-1)
        np.testing.assert_array_equal(contents[buffer].view(total.dtype), total, buffer.name)


@pytest.fixture
def eager_reuse(monkeypatch):
    monkeypatch.setattr(placement, "_REST", 0)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_graph_has_the_bits_of_the_cpu(seed, eager_reuse):
    assert_plan_gives_the_bits_of_the_cpu(*random_graph(seed))


def test_a_gradient_has_the_bits_of_the_cpu(eager_reuse):
    assert_plan_gives_the_bits_of_the_cpu(*adapted_layers())


def test_narrow_strips_and_short_scatters_change_no_bit(monkeypatch):
    monkeypatch.setattr(planner, "STRIP_ELEMENTS", 1)
    monkeypatch.setattr(planner, "_MIN_STRIP_ROWS", 50)
    monkeypatch.setattr(planner, "_MAX_SCATTERED_ROWS", 7)
    graph, inputs, frozen = product_graph()
    assert sum(isinstance(each, ir.Matmul) for each in planner.plan(graph, encodings_of(frozen)).launches) == 4 * 14
    assert_plan_gives_the_bits_of_the_cpu(graph, inputs, frozen)
    for seed in SEEDS[:10]:
        assert_plan_gives_the_bits_of_the_cpu(*random_graph(seed))


def test_a_long_chain_of_shifted_sums_stays_small():
    builder = Builder()
    values = builder.input("values", ValueKind.FLOAT, (3000,))
    for _ in range(1500):
        values = values.narrow(0, 1, values.shape[0] - 1) + values.narrow(0, 0, values.shape[0] - 1)
    launches = planner.plan(builder.finish({"result": values}), {}).launches
    assert len(launches) <= 1500 and max(len(launch.steps) for launch in launches) < 100


def test_a_softmax_between_two_products_stores_only_its_scores():
    builder = Builder()
    query, key, value = (builder.input(name, ValueKind.FLOAT, (2, 512, 64)) for name in "qkv")
    scores = matmul(query, key) * 0.125
    weights = (scores - scores.max([2])).apply(Operator.EXP)
    graph = builder.finish({"result": matmul(weights, value.move(1, 2)) / weights.sum([2])})
    plan = planner.plan(graph, {})
    written = [buffer.nbytes for launch in plan.launches for buffer in ir.written_by(launch)]
    assert written.count(4 * scores.view.size) == 1
    assert plan.traffic_bytes < 18 * scores.view.size  # 12 for scores and packed weights, and 5 for the rest


def test_a_miniature_has_the_kernel_of_its_launch():
    for graph, _, frozen in (adapted_layers(), *map(random_graph, SEEDS)):
        for launch in planner.plan(graph, encodings_of(frozen)).launches:
            if not isinstance(launch, ir.Matmul):
                assert render(Miniature().of(launch), TARGET)[0].kernel == render(launch, TARGET)[0].kernel


def test_kernels_depend_on_neither_names_nor_numbers_nor_depth():
    def kernels(name, factor, width, layers):
        builder = Builder()
        values = builder.input(name, ValueKind.FLOAT, (1, width, width))
        for _ in range(layers):
            values = matmul(values, values) * factor + 1
        launches = planner.plan(builder.finish({name: values}), {}).launches
        return {call.kernel for launch in launches for call in render(launch, TARGET)}

    assert kernels("*/ } kernel void evil() {", 1234.5, 77, layers=9) == kernels("x", 2, 5, layers=2)


def test_a_long_product_is_cut_into_short_launches():
    nothing = ir.Buffer(0)
    product = ir.Matmul(ir.Dot(nothing, nothing, 4096), ir.Tiling(1, 4096, 4096), nothing, 0, 4096)
    (whole,) = render(product, TARGET)
    parts = render(product, TARGET._replace(launch_products=4096**3 // 16))
    assert len(parts) == 16 and sum(part.groups for part in parts) == whole.groups
