"""Muon's orthogonalization of a matrix, in exact arithmetic."""

import functools
import math
from typing import NamedTuple

import numpy as np

from hydra_node.compute.exact import backends
from hydra_node.compute.exact.graph import DType, Graph, Node, Operator, View
from hydra_node.compute.optim.loops import Vector, sum_of_squares

COEFFICIENTS = (3.4445, -4.7750, 2.0315)  # bring all singular values near 1 in few iterations (Jordan et al. 2024)
ITERATIONS = 5
EPS = 1e-7
_TEMPORARIES = 8  # arrays up to the size of the matrix that exist at the same time


class Matrix(NamedTuple):
    """A row-major matrix that begins at the index `start` of a flat vector."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        """The index in the flat vector after the matrix's last element."""
        return self.start + self.rows * self.columns

    @property
    def operations(self) -> int:
        """The work of orthogonalizing it, in the unit of `Graph.operations`."""
        short, long = sorted((self.rows, self.columns))
        products = [(short, long, short), (short, short, short), (short, short, long)]
        return ITERATIONS * sum(_product_graph(*shape).operations for shape in products)

    @property
    def working_bytes(self) -> int:
        """The bytes of memory needed to orthogonalize the matrix."""
        short, long = sorted((self.rows, self.columns))
        graphs = [_product_graph(short, long, short), _product_graph(short, short, long)]
        return backends.memory_bytes(graphs, ()) + _TEMPORARIES * 4 * short * long

    def view(self, vector: Vector) -> Vector:
        """Return the matrix as a view of `vector`, with the shape (rows, columns)."""
        return vector[self.start : self.stop].reshape(self.rows, self.columns)


@np.errstate(all="ignore")
def orthogonalize(matrix: Vector, threads: int = 1) -> Vector:
    """Approximate U V^T for `matrix` = U S V^T by Newton-Schulz iteration, with the same bits on every machine."""
    if matrix.shape[0] > matrix.shape[1]:
        return orthogonalize(matrix.T, threads).T  # keeps the Gram matrix small
    executor = backends.executor({}, threads=threads)

    def product(left: Vector, right: Vector) -> Vector:
        graph = _product_graph(*left.shape, right.shape[1])
        inputs = {"left": np.ascontiguousarray(left), "right": np.ascontiguousarray(right)}
        result: Vector = executor.run(graph, inputs)["product"]
        return result

    a, b, c = np.array(COEFFICIENTS, np.float32)
    norm = math.sqrt(sum_of_squares(matrix.reshape(-1)))
    result: Vector = matrix / np.float32(norm + EPS)
    for _ in range(ITERATIONS):
        gram = product(result, result.T)
        polynomial = b * gram + c * product(gram, gram)
        result = a * result + product(polynomial, result)
    return result


@functools.lru_cache(maxsize=256)
def _product_graph(rows: int, depth: int, columns: int) -> Graph:
    """Return the graph of "product" = "left" (rows, depth) times "right" (depth, columns)."""
    left = View(node=0, shape=(1, rows, depth), strides=(0, depth, 1), offset=0)
    right_transposed = View(node=1, shape=(1, columns, depth), strides=(0, 1, columns), offset=0)
    nodes = [
        Node(Operator.INPUT, DType.FLOAT, (rows, depth), name="left"),
        Node(Operator.INPUT, DType.FLOAT, (depth, columns), name="right"),
        Node(Operator.MATMUL, DType.FLOAT, (1, rows, columns), (left, right_transposed)),
    ]
    product = View(node=2, shape=(rows, columns), strides=(columns, 1), offset=0)
    return Graph.checked(nodes, {"product": product})
