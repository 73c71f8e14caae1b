"""Compile the Numba kernels that training needs, before their first use.

A sandbox cannot write to Numba's cache, because other processes run the code that is in there. So its parent compiles
the kernels, once for each installation, and gives the sandbox a copy of the cache.
"""

import functools
from typing import Any

import numpy as np

from hydra_node.system.allocator import infrequent_garbage_collection


@functools.cache
def compile_kernels() -> list[Any]:
    """Compile the Numba functions of graphs, codecs and optimizers, or load them from the cache, and return them."""
    from hydra_node.allreduce.tensor import block_loops
    from hydra_node.compute.exact.fused import executor, machine
    from hydra_node.compute.optim import loops

    executor.compile_machine()

    zero = np.float32(0)
    vector = np.zeros(0, np.float32)
    received = np.frombuffer(b"", np.float32)  # to Numba, a read-only array is another type
    factors = loops.AdamWFactors(*(zero for _ in loops.AdamWFactors._fields))
    with infrequent_garbage_collection():
        for gradient in (vector, received):
            loops.sgd(vector, gradient, vector, loops.SgdFactors(zero, zero, zero))
            loops.adamw(vector, gradient, vector, vector, factors)
            loops.sum_of_squares(gradient)
        loops.gram(loops.multiply(np.eye(2), np.eye(2)))
    optimizing = (loops.sgd, loops.adamw, loops.multiply, loops.gram, loops.sum_of_squares)
    return [machine.run, *optimizing, *block_loops.KERNELS]
