"""Write the self-test's vectors with the reference implementation.

Run it only together with an increase of `hydra_node.compute.exact.graph.VERSION`, or to add cases.
"""

import base64
import math
from pathlib import Path

import msgspec
import numpy as np
from blake3 import blake3

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, concat, elementwise, gather, matmul, scatter_add
from hydra_node.compute.exact.constants import BLOCK, CODE_BLOCK
from hydra_node.compute.exact.execution import REFERENCE
from hydra_node.compute.exact.graph import ELEMENTWISE, DType
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, encode, stored_array

KINDS = {DType.FLOAT: ValueKind.FLOAT, DType.INT: ValueKind.INT}
SPECIAL_FLOATS = [0.0, -0.0, 1.0, -1.0, 0.5, 1.5, -2.5, 1e-45, -1e-40, 1.2e-38, 3.4e38, -3.4e38, 87.5, -87.5, 88.5]
SPECIAL_FLOATS += [2147483648.0, -2147483904.0, 8388607.5, 1e9, np.inf, -np.inf, np.nan]
SPECIAL_INTS = [0, 1, -1, 2, -7, 31, 32, 33, 2**24 + 1, 2**31 - 1, -(2**31)]


def random_ints(name: str, count: int) -> np.ndarray:
    return np.frombuffer(blake3(name.encode()).digest(4 * count), np.int32)


def random_floats(name: str, count: int) -> np.ndarray:
    """Return numbers of both signs between 2^-12 and 2^4."""
    bits = random_ints(name, count) & np.int32(-(2**31) | 0x07FFFFFF)
    return (bits + (115 << 23)).view(np.float32)


def elementwise_case(builder):
    """Every operator on every pair of values."""
    arrays = {
        DType.FLOAT: np.concatenate([np.array(SPECIAL_FLOATS, np.float32), random_floats("floats", 45)]),
        DType.INT: np.concatenate([np.array(SPECIAL_INTS, np.int32), random_ints("ints", 56)]),
    }
    values = {dtype: builder.table(array, KINDS[dtype]) for dtype, array in arrays.items()}
    outputs = {}
    for operator, signatures in ELEMENTWISE.items():
        for dtypes, result in signatures.items():
            operands = [values[dtype] for dtype in dtypes]
            if len(operands) > 1:
                operands[-1] = operands[-1].reshape((-1, 1))
            value = elementwise(operator, KINDS[result], *operands)
            outputs[f"{operator} of {dtypes[-1]}"] = value
            if result is DType.FLOAT:
                outputs[f"1 / {operator} of {dtypes[-1]}"] = 1 / value  # shows the sign of a zero
    floats = values[DType.FLOAT]
    outputs["multiply, then add"] = floats * floats.reshape((-1, 1)) + floats
    return outputs


def matrix_case(builder):
    """Products and reductions over partial blocks and panels, in both layouts."""
    rows, depth = 19, 2 * BLOCK + 7
    array = random_floats("matrix", rows * depth).reshape(rows, depth).copy()
    array[0] = 1.0  # its dot product with itself exceeds 2^24
    array[1] *= np.float32(1e-36)
    array[2] *= np.float32(1e30)
    array[3, :BLOCK] = -0.0
    array[4, 5], array[5, BLOCK], array[6, -1] = 1e6, np.inf, np.nan
    matrix = builder.table(array, ValueKind.FLOAT).reshape((1, rows, depth))
    transposed = matrix.move(1, 2)
    integers = (matrix * 1e8).to(ValueKind.INT)
    outputs = {"rows by rows": matmul(matrix, matrix), "columns by columns": matmul(transposed, transposed)}
    for name, values in {"rows": matrix, "columns": transposed, "integers": integers}.items():
        outputs[f"sum of {name}"] = values.sum([2])
        outputs[f"max of {name}"] = values.max([2])
    return outputs


def lookup_case(builder):
    """Indices that repeat or are out of range."""
    table = builder.table(random_floats("table", 9 * 21).reshape(9, 21), ValueKind.FLOAT)
    index = builder.table(np.array([3, 3, -1, 8, 9, 3, 0, 2**31 - 1, 3]), ValueKind.INT)
    return {
        "gather": gather(table, index),
        "scatter_add": scatter_add(table, index, 9),
        "scatter_add of integers": scatter_add(index * 1_000_000_007, index, 4),
        "concat": concat([table.move(0, 1), builder.range(21, 1), table.narrow(0, 1, 4, 2).move(0, 1)], 1),
    }


def compact_weights():
    """Return a matrix of 17 x 19 in each compact encoding, with subnormal numbers, and infinity where it exists."""
    shape = (17, 19)
    size = math.prod(shape)
    weights: dict[Encoding, Frozen] = {}
    for encoding, infinity in ((Encoding.BFLOAT16, 0x7F80), (Encoding.FLOAT16, 0x7C00)):
        codes = stored_array(encode(random_floats(encoding, size), encoding)).view(np.uint16)
        codes[:6] = [0x8000, 0x0001, 0x8003, 0x007F, 0x03FF, infinity - 1]
        codes[-1] = infinity
        weights[encoding] = CompactWeight(encoding, codes.view(encoding.code_type).reshape(shape))
    return weights


def block_weights():
    """Return a matrix of 17 x 48 in 8 and in 4 bits, with subnormal, zero and large scales."""
    shape = (17, 48)
    weights: dict[Encoding, Frozen] = {}
    for encoding in (Encoding.BLOCK8, Encoding.BLOCK4):
        stored = random_ints(encoding, encoding.nbytes(math.prod(shape)) // 4).copy()
        scales = stored.view(np.uint16)[:: encoding.nbytes(CODE_BLOCK) // 2]
        scales[:] = random_floats(encoding, len(scales)).view(np.uint32) >> 16
        scales[:4] = [0x0001, 0x807F, 0x8000, 0x797F]
        weights[encoding] = CompactWeight.of_buffer(encoding, stored.data, shape)
    return weights


def compact_case(builder):
    """Products and lookups that read weights in 16 bits, in both layouts."""
    return products_and_lookups(builder, compact_weights())


def blocks_case(builder):
    """The same in 8 and 4 bits."""
    return products_and_lookups(builder, block_weights())


def products_and_lookups(builder, weights):
    outputs = {}
    for encoding, weight in weights.items():
        table = builder.input(encoding.value, ValueKind.FLOAT, weight.shape)
        for name, rows in {"rows": table, "columns": table.move(0, 1)}.items():
            matrix = rows.expand((1, *rows.shape))
            outputs[f"product of {encoding} {name}"] = matmul(matrix, matrix)
            outputs[f"gather of {encoding} {name}"] = gather(rows, builder.range(rows.shape[0]))
    return outputs


def build() -> bytes:
    """Return the content of vectors.json."""
    compact = {encoding.value: weight for encoding, weight in (compact_weights() | block_weights()).items()}
    lines = []
    for case in (elementwise_case, matrix_case, lookup_case, compact_case, blocks_case):
        builder = Builder()
        graph = builder.finish(case(builder))
        arrays = builder.constants | compact
        outputs = executor(arrays, REFERENCE).run(graph, {})
        vector = self_test.KnownResult(
            name=case.__name__.removesuffix("_case"),
            graph=msgspec.Raw(graph.to_bytes()),
            inputs={name: base64.b64encode(stored_array(arrays[name]).tobytes()).decode() for name in graph.inputs},
            digests={name: self_test.digest(output) for name, output in outputs.items()},
            encodings={name: Encoding(name) for name in graph.inputs if name in compact},
        )
        lines.append(msgspec.json.encode(vector))
    return b"[\n" + b",\n".join(lines) + b"\n]\n"


if __name__ == "__main__":
    Path(self_test.__file__).with_name("vectors.json").write_bytes(build())
