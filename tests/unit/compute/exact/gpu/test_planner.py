"""A GPU's plan gives the CPU's bits in every order that it allows, and moves few bytes. No driver is needed."""

import random
from unittest import mock

import numpy as np
import pytest

from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, concat, matmul
from hydra_node.compute.exact.execution import DeviceError
from hydra_node.compute.exact.gpu import emulation, placement, planner
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu.drafts import Demand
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


def test_a_product_is_not_fused_with_the_packing_of_its_own_operand():
    builder = Builder()
    x, a, c, w = (builder.input(name, ValueKind.FLOAT, (1, 64, 64)) for name in "xacw")
    z = x + matmul(a, c)
    graph = builder.finish({"sums": z.sum([2]), "result": z + matmul(x, w)})
    numbers = np.random.default_rng(SEED)
    inputs = {name: numbers.standard_normal((1, 64, 64), np.float32) for name in graph.inputs}
    assert_plan_gives_the_bits_of_the_cpu(graph, inputs, {})


def test_launches_that_read_what_nothing_has_written_are_refused():
    graph, _, frozen = product_graph()
    with pytest.raises(DeviceError, match="before it is computed"):
        placement.place(planner.plan(graph, encodings_of(frozen)).launches[1:])


def test_the_work_of_planning_grows_with_the_readers_of_a_node_and_not_with_their_square():
    def comparisons(count):
        builder = Builder()
        values = builder.input("values", ValueKind.FLOAT, (count + 1,))
        graph = builder.finish({"result": concat([values.narrow(0, at, 2) for at in range(count)], 0)})
        with mock.patch.object(Demand, "access", autospec=True, side_effect=Demand.access) as access:
            planner.plan(graph, {})
        return access.call_count

    assert comparisons(400) < 2.5 * comparisons(200)


def test_a_miniature_of_many_permutations_is_small():
    builder = Builder()
    values = builder.input("values", ValueKind.FLOAT, (1 << 24,))
    for shape in [(8,) * 8, (4, 8, 8, 8, 8, 8, 8, 16), (2, 8, 8, 8, 8, 8, 8, 32)]:
        values = values.reshape(shape).permute(range(7, -1, -1)).contiguous()
    for launch in planner.plan(builder.finish({"result": values}), {}).launches:
        assert all(len(step.access.runs) <= 8 for step in launch.steps if isinstance(step, ir.Load))
        assert ir.traffic_bytes(Miniature().of(launch)) < 1 << 20


def test_a_long_fusion_is_cut_into_short_launches_and_an_endless_sum_is_refused():
    def plan_of_sum(length):
        builder = Builder()
        terms = builder.input("values", ValueKind.FLOAT, (1,)).expand((length,))
        return planner.plan(builder.finish({"result": terms.sum([0])}), {})

    first, _ = plan_of_sum(1 << 24).launches
    (whole,) = render(first, TARGET._replace(launch_products=1 << 50))
    parts = render(first, TARGET._replace(launch_products=1 << 34))
    assert len(parts) > 4 and sum(part.groups for part in parts) == whole.groups
    with pytest.raises(DeviceError, match="too long"):
        plan_of_sum(2**31 - 1)
