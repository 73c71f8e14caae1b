"""Every operator is close to float64, and has the same bits in both implementations, for any values and layout."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.compute.exact import constants
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, concat, elementwise, gather, matmul, scatter_add, where
from hydra_node.compute.exact.execution import REFERENCE
from hydra_node.compute.exact.fused import executor as fused
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.graph import ELEMENTWISE, DType, Operator
from tests.support.exact.comparison import run_everywhere

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")

KINDS = {DType.FLOAT: ValueKind.FLOAT, DType.INT: ValueKind.INT}
SPECIAL = np.array([0.0, -0.0, 1e-45, -1e-39, 1.2e-38, 1e6, 3.4e38, -3.4e38, np.inf, -np.inf, np.nan], np.float32)
EPSILON = float(np.finfo(np.float32).eps)
seeds = st.integers(0, 2**32 - 1).map(np.random.default_rng)
lengths = st.sampled_from([1, 2, 3, 15, 16, 17, 33, 63, 64, 65, 130])
examples = settings(max_examples=40, deadline=None)


def floats(random, shape, special=0.0):
    """Return normal numbers of some magnitude, of which a share is replaced by special values."""
    values = (random.standard_normal(shape) * 10.0 ** random.integers(-6, 6)).astype(np.float32)
    return np.where(random.random(shape) < special, random.choice(SPECIAL, shape), values)


def any_values(random, dtype, count):
    """Return arbitrary bits, special values and small numbers, shuffled."""
    bits = random.integers(-(2**31), 2**31, count).astype(np.int32)
    small = random.integers(-40, 40, count).astype(np.int32)
    if dtype is DType.INT:
        options = [bits, small, random.choice(np.array([0, -1, -(2**31), 2**31 - 1], np.int32), count)]
    else:
        options = [bits.view(np.float32), random.choice(SPECIAL, count), small.astype(np.float32) / 2]
        options.append(random.uniform(-100, 100, count).astype(np.float32))
    return np.choose(random.integers(0, len(options), count), options)


def laid_out(builder, random, array):
    """Return `array` as a value that is stored in a random order of axes, with random gaps."""
    order = [int(axis) for axis in random.permutation(array.ndim)]
    gap = int(random.choice([1, 1, 2]))
    stored = array.transpose(order).repeat(gap, -1)
    value = builder.table(stored, ValueKind.FLOAT if array.dtype == np.float32 else ValueKind.INT)
    return value.narrow(-1, 0, array.shape[order[-1]], gap).unpermute(order)


def evaluate(value):
    # Outputs are added to zero, which hides the sign of a zero. Its reciprocal shows it.
    graph = value.builder.finish({"result": value, "reciprocal": 1 / value})
    run_everywhere(graph, value.builder.constants)
    return run_everywhere(graph, {}, value.builder.constants)["result"]


def floor_divide(left, right):
    if left.dtype == np.float64:
        return left / right
    return np.where(right == 0, 0, left // np.where(right == 0, 1, right))


TRUTH = {
    Operator.COPY: lambda values: values,
    Operator.ADD: np.add,
    Operator.SUBTRACT: np.subtract,
    Operator.MULTIPLY: np.multiply,
    Operator.DIVIDE: floor_divide,
    Operator.MAXIMUM: np.maximum,
    Operator.MINIMUM: np.minimum,
    Operator.LESS: np.less,
    Operator.LESS_EQUAL: np.less_equal,
    Operator.EQUAL: np.equal,
    Operator.WHERE: np.where,
    Operator.SQRT: np.sqrt,
    Operator.EXP: np.exp,
    Operator.LOG: np.log,
    Operator.SIN: np.sin,
    Operator.COS: np.cos,
    Operator.FLOOR: np.floor,
    Operator.ROUND: np.rint,
    Operator.TO_FLOAT: lambda values: values,
    Operator.TO_INT: lambda values: np.clip(np.nan_to_num(values), -(2**31), constants.MAX_INT_AS_FLOAT),
    Operator.AND: np.bitwise_and,
    Operator.OR: np.bitwise_or,
    Operator.XOR: np.bitwise_xor,
    Operator.SHIFT_RIGHT: lambda values, count: (values & 0xFFFFFFFF) >> (count & 31),
}


@pytest.mark.parametrize(("operator", "dtypes"), [(name, each) for name in ELEMENTWISE for each in ELEMENTWISE[name]])
@settings(max_examples=5, deadline=None)
@given(random=seeds)
def test_an_elementwise_operator_agrees_with_float64(operator, dtypes, random):
    builder = Builder()
    arrays = [any_values(random, dtype, 5003) for dtype in dtypes]
    result_type = ELEMENTWISE[operator][dtypes]
    operands = [laid_out(builder, random, array) for array in arrays]
    result = evaluate(elementwise(operator, KINDS[result_type], *operands))

    wide = [array.astype(np.float64 if array.dtype == np.float32 else np.int64) for array in arrays]
    truth = TRUTH[operator](*wide).astype(result_type.value)
    if operator is Operator.EXP:
        truth[wide[0] > constants.EXP_MAX] = np.inf
        np.testing.assert_allclose(result, truth, rtol=3 * EPSILON, atol=2e-38)
    elif operator is Operator.LOG:
        np.testing.assert_allclose(result, truth, rtol=3 * EPSILON)
    elif operator in (Operator.SIN, Operator.COS):
        moderate = np.abs(wide[0]) < 20_000
        np.testing.assert_allclose(result[moderate], truth[moderate], atol=3 * EPSILON)
        assert np.all(np.abs(result[np.isfinite(wide[0])]) <= 1 + 3 * EPSILON)
    else:
        np.testing.assert_array_equal(result, truth)


@examples
@given(seeds, st.integers(1, 3), lengths, lengths, lengths, st.sampled_from([0.0, 0.002, 0.3]))
def test_a_product_is_within_its_quantization_error(random, batch, rows, columns, depth, special):
    left, right = floats(random, (batch, rows, depth), special), floats(random, (batch, columns, depth), special)
    builder = Builder()
    result = evaluate(matmul(laid_out(builder, random, left), laid_out(builder, random, right)))

    finite = np.isfinite(left).all(2)[:, :, None] & np.isfinite(right).all(2)[:, None, :]
    assert np.isnan(result[~finite]).all()
    left, right = left.astype(np.float64), right.astype(np.float64)
    peaks = [np.maximum(np.abs(each).max(2), constants.MIN_PEAK) for each in (left, right)]
    largest_term = peaks[0][:, :, None] * peaks[1][:, None, :]
    cannot_overflow = finite & (largest_term < 1e35) & (peaks[0] < 1e32)[:, :, None]
    error = np.abs(result - left @ right.transpose(0, 2, 1))
    assert (error <= 1.01 * depth * largest_term / constants.LEVELS + 1e-42)[cannot_overflow].all()


def test_an_outlier_costs_precision_only_in_its_own_block():
    random = np.random.default_rng(0)
    left, right = random.standard_normal((2, 1, 32, 1024)).astype(np.float32)
    left[..., 0], right[..., : constants.BLOCK] = 1e5, 0
    builder = Builder()
    result = evaluate(matmul(builder.table(left, ValueKind.FLOAT), builder.table(right, ValueKind.FLOAT)))
    truth = left.astype(np.float64) @ right.transpose(0, 2, 1)
    assert np.linalg.norm(result - truth) < 1e-3 * np.linalg.norm(truth)


@examples
@given(seeds, lengths, lengths, st.sets(st.integers(0, 2), min_size=1), st.sampled_from([0.0, 0.002, 0.9]))
def test_sums_and_maxima_agree_with_float64(random, rows, columns, axes, special):
    array = floats(random, (3, rows, columns), special)
    integers = any_values(random, DType.INT, array.size).reshape(array.shape)
    options = {"axis": tuple(axes), "keepdims": True}
    for each in (array, integers):
        np.testing.assert_array_equal(evaluate(laid_out(Builder(), random, each).max(axes)), each.max(**options))
    wrapped = integers.sum(**options).astype(np.int32)
    np.testing.assert_array_equal(evaluate(laid_out(Builder(), random, integers).sum(axes)), wrapped)

    sums = evaluate(laid_out(Builder(), random, array).sum(axes))
    truth, magnitude = (each.sum(dtype=np.float64, **options) for each in (array, np.abs(array)))
    assert np.isnan(sums[np.isnan(truth)]).all()
    assert (np.abs(sums - truth) <= constants.BLOCK * EPSILON * magnitude)[magnitude < 3e38].all()


@examples
@given(seeds, lengths, lengths, lengths, st.booleans())
def test_lookups_ignore_missing_rows_and_add_in_order(random, length, width, count, is_float):
    def values(rows):
        if is_float:
            return floats(random, (rows, width), special=0.05)
        return any_values(random, DType.INT, rows * width).reshape(rows, width)

    table, rows = values(length), values(count)
    index = random.choice([*range(-2, length + 2), -(2**31), 2**31 - 1], count).astype(np.int32)
    exists = (index >= 0) & (index < length)
    builder = Builder()
    positions = laid_out(builder, random, index)

    gathered = np.where(exists[:, None], table[np.where(exists, index, 0)], 0)
    np.testing.assert_array_equal(evaluate(gather(laid_out(builder, random, table), positions)), gathered)
    sums = np.zeros_like(table)
    np.add.at(sums, index[exists], rows[exists])
    np.testing.assert_array_equal(evaluate(scatter_add(laid_out(builder, random, rows), positions, length)), sums)


@examples
@given(seeds, lengths, st.integers(0, 2))
def test_concatenation_keeps_every_element(random, length, axis):
    arrays = [np.moveaxis(floats(random, (count, 3, length), special=0.1), 0, axis) for count in (1, 17, 4)]
    builder = Builder()
    parts = [laid_out(builder, random, array) for array in arrays]
    parts.append(builder.constant(2.0).expand(arrays[1].shape))
    expected = np.concatenate([*arrays, np.full_like(arrays[1], 2)], axis)
    np.testing.assert_array_equal(evaluate(concat(parts, axis)), expected)


def random_graph(random, builder, side):
    """Combine values at random, so that fusion, shared operands and the reuse of memory meet in every way."""
    values = [laid_out(builder, random, random.standard_normal((side, side)).astype(np.float32)) for _ in range(3)]
    moves = [
        lambda left, right: left + right,
        lambda left, right: (left * right).apply(Operator.SIN),
        lambda left, right: where(left < right, left, 0.5),
        lambda left, right: left.move(0, 1) - right,
        lambda left, right: left.reshape((-1,)).reshape((side, side)) * 0.5,
        lambda left, right: left - right.max([int(random.integers(2))]),
        lambda left, right: left + right.narrow(0, side // 2, 1),
        lambda left, right: matmul(*(each.reshape((1, side, side)) for each in (left, right))).reshape(left.shape) / 99,
        lambda left, right: gather(left, (right.sum([1]) * 9).to(ValueKind.INT).reshape((side,))),
    ]
    chances = random.dirichlet(np.full(len(moves), 0.4))
    for _ in range(150):
        left, right = (values[-min(len(values), random.geometric(0.4))] for _ in range(2))
        values.append(moves[random.choice(len(moves), p=chances)](left, right))
    return builder.finish({str(index): values[index] for index in (-1, *random.integers(len(values), size=3))})


@examples
@given(seeds, st.sampled_from([1, 5, 32, 45, 150]))
def test_any_graph_has_the_same_bits_on_any_number_of_threads(random, side):
    builder = Builder()
    graph = random_graph(random, builder, side)
    expected = executor(builder.constants, REFERENCE).run(graph, {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fused, "OPERATIONS_PER_THREAD", 1)
        patch.setattr(planner, "_MIN_COMPILED_WORK", math.inf)  # every random chain is new, and compiling it is slow
        for threads in (1, 3):
            outputs = executor(builder.constants, threads=threads).run(graph, {})
            assert {name: each.tobytes() for name, each in outputs.items()} == {
                name: each.tobytes() for name, each in expected.items()
            }


@pytest.mark.parametrize("device", ["cpu", REFERENCE])
def test_every_nan_that_leaves_a_graph_has_the_same_bits(device):
    builder = Builder()
    values = builder.input("values", ValueKind.FLOAT, (3,))
    inputs = {"values": np.array([0x7FC00001, -1, 0x7F800000], np.int32).view(np.float32)}
    result = executor({}, device).run(builder.finish({"result": values - values}), inputs)["result"]
    assert result.view(np.int32).tolist() == [constants.NAN_BITS] * 3
