"""Workers with known costs."""

from typing import NamedTuple

import numpy as np

from hydra_node.batching.water_filling import GlobalBatch, water_fill


class CostModel(NamedTuple):
    overhead: float
    per_sample: float

    def seconds(self, samples: int) -> float:
        return self.overhead + self.per_sample * samples


def split(total: int, models: list[CostModel], caps: list[int] | None = None) -> list[int]:
    """Return the water-filling batch sizes."""
    overhead, per_sample = np.array(models).T
    most = np.array(caps or [total] * len(models), float)
    return water_fill(GlobalBatch(total), overhead, per_sample, least=np.zeros_like(most), most=most).tolist()
