"""The guarantee that every plan passes through: no worker stays without work.

A worker without samples earns nothing and produces no measurement, so a wrong estimate of it would never be corrected.
"""

import numpy as np

from hydra_node.batching.water_filling import BoolArray, IntArray

MAX_IDLE_STEPS = 3


def take_turns(sizes: IntArray, present: BoolArray, idle_steps: IntArray) -> IntArray:
    """Return `sizes` with a sample for each worker that has been idle for `MAX_IDLE_STEPS` steps.

    The samples come from the largest batches. If there are too few, the workers that have waited longest go first.

    Args:
        sizes: The local batch sizes that a policy proposes, with shape (..., workers).
        present: Mask of the available workers.
        idle_steps: The steps since each worker last had samples.
    """
    sizes = sizes.copy()
    overdue = present & (sizes == 0) & (idle_steps >= MAX_IDLE_STEPS)
    for *swarm, worker in np.argwhere(overdue):
        batches, waited = sizes[*swarm], idle_steps[*swarm]
        can_give = (batches > 1) | ((batches == 1) & (waited < waited[worker]))
        if can_give.any():
            # Of equal batches, that of the worker that has waited least. Otherwise a turn could be lost again.
            donor = np.lexsort((-waited, batches, can_give))[-1]
            batches[donor] -= 1
            batches[worker] += 1
    return sizes
