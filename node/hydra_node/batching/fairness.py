"""The one rule that binds every policy: each live worker gets work, and so is measured.

An idle worker earns nothing and reports no speed, so a wrong estimate of it would never be corrected. It therefore gets
turns of at least one sample. Everyone waits for a worker that really is slow, so its turns back off exponentially.
"""

import numpy as np

from hydra_node.batching.arrays import BoolArray, IntArray, WorkerIndexed, rank

MAX_IDLE_STEPS = 16


class Turns(WorkerIndexed):
    """Decides who must get work: a newcomer at once, and an idle worker every 2, then 4, 8 and 16 steps.

    Attributes:
        idle_steps: The steps since each worker last had samples. A newcomer has missed one.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.idle_steps = np.ones(shape, dtype=np.int64)
        self._unwanted_steps = np.zeros(shape, dtype=np.int64)  # since a worker last had more than its turn
        self._step = 0

    def due(self, total: int, present: BoolArray) -> BoolArray:
        """Return a mask of the workers that must get one of the next `total` samples; the longest idle go first."""
        doublings = np.floor(np.log2(self._unwanted_steps + 1))
        interval = np.minimum(2**doublings, MAX_IDLE_STEPS)
        # Turns fall on the same steps for all workers, so that the swarm waits for its slow ones only once.
        scheduled = (self.idle_steps > 0) & (self._step % interval == 0)
        waiting = present & (scheduled | (self.idle_steps >= MAX_IDLE_STEPS))
        due: BoolArray = waiting & (rank(-self.idle_steps * waiting) < total)
        return due

    def record(self, sizes: IntArray, due: BoolArray) -> None:
        """Note the local batch sizes of a step, and who was due in it."""
        self.idle_steps = np.where(sizes > 0, 0, self.idle_steps + 1)
        self._unwanted_steps = np.where(sizes > due, 0, self._unwanted_steps + 1)
        self._step += 1
