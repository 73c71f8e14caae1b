"""Compile the kernels of training ahead of their use.

A sandbox cannot write to Numba's cache, because other processes run what is in there. So its parent compiles, once for
each installation, and gives it a copy.
"""

import functools
from typing import Any

import numpy as np


@functools.cache
def compile_kernels() -> list[Any]:
    """Compile the kernels of graphs and optimizers, or load them from the cache, and return them."""
    from hydra_node.compute.exact.fused import machine
    from hydra_node.compute.optim import loops

    no_words = np.zeros(0, np.int64)
    machine.run(no_words, no_words, 0, 0, np.zeros((0, 2), np.int64))

    zero = np.float32(0)
    vector = np.zeros(0, np.float32)
    received = np.frombuffer(b"", np.float32)  # to Numba, a read-only array is another type
    for gradient in (vector, received):
        loops.sgd(vector, gradient, vector, loops.SgdFactors(zero, zero, zero, nesterov=False))
        loops.adamw(vector, gradient, vector, vector, loops.AdamWFactors(*(zero for _ in loops.AdamWFactors._fields)))
        loops.sum_of_squares(gradient)
    return [machine.run, loops.sgd, loops.adamw, loops.sum_of_squares]
