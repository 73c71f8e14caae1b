"""Dropout that is part of the job: what falls out follows from the seed, the epoch and the sample alone.

So a share that is computed again by another member, or by an auditor, gives the same gradient.
"""

import numpy as np
import torch
from torch import nn

from hydra_node.errors import HydraError
from hydra_node.training.data.sampler import Words, mix


class NoKeysError(HydraError):
    """Samples without keys were used to train a model with dropout."""


class Dropout(nn.Module):
    """Sets each number to zero with probability `rate` while training, and scales the others up.

    `keys` holds one word a sample of the batch; `place` tells the layers of a model apart.
    """

    def __init__(self, rate: float) -> None:
        super().__init__()
        self.rate = rate
        self.place = 0
        self.keys: Words | None = None

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        """Any values with samples in the first dimension."""
        if not self.training or self.rate == 0:
            return values
        if self.keys is None or len(self.keys) != len(values):
            raise NoKeysError("these samples have no keys for dropout", expected="samples drawn from the job's order")
        numbers = np.arange(values[0].numel(), dtype=np.uint64) + np.uint64(self.place << 40)
        words = mix(self.keys[:, None] ^ mix(numbers)[None, :])
        kept = (words >= np.uint64(int(self.rate * 2**64))).astype(np.float32) / np.float32(1.0 - self.rate)
        return values * torch.from_numpy(kept).view(values.shape).to(values.device, values.dtype)
