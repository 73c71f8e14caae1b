"""Muon's orthogonalization of a matrix, in exact arithmetic."""

from typing import NamedTuple

from hydra_node.training.optim.loops import Vector

COEFFICIENTS = (3.4445, -4.7750, 2.0315)  # bring all singular values near 1 in few iterations (Jordan et al. 2024)
ITERATIONS = 5


class Matrix(NamedTuple):
    """A row-major matrix that begins at the index `start` of a flat vector."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        """The index after its last element."""
        return self.start + self.rows * self.columns

    def view(self, vector: Vector) -> Vector:
        """Return its part of `vector`, with the shape (rows, columns)."""
        return vector[self.start : self.stop].reshape(self.rows, self.columns)


class Orthogonalizer:
    def __init__(self, threads: int = 1) -> None:
        self._threads = threads
