"""Deterministic dropout: masks depend only on the seed, epoch and sample, so auditors can reproduce gradients."""

import numpy as np
import torch
from torch import nn

from hydra_node.errors import HydraError
from hydra_node.training.data.sampler import Words, mix


class MissingRngKeysError(HydraError):
    """A model with dropout was trained on samples without RNG keys."""


class Dropout(nn.Module):
    """Inverted dropout with probability `rate`, seeded by `layer_index` and by `keys`, one per sample in the batch."""

    def __init__(self, rate: float) -> None:
        super().__init__()
        self.rate = rate
        self.layer_index = 0
        self.keys: Words | None = None

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        if not self.training or self.rate == 0:
            return values
        if self.keys is None or len(self.keys) != len(values):
            raise MissingRngKeysError("dropout requires one RNG key per sample", expected="samples from Samples.draw")
        counters = np.arange(values[0].numel(), dtype=np.uint64) + np.uint64(self.layer_index << 40)
        words = mix(self.keys[:, None] ^ mix(counters)[None, :])
        mask = (words >= np.uint64(int(self.rate * 2**64))).astype(np.float32) / np.float32(1.0 - self.rate)
        return values * torch.from_numpy(mask).view(values.shape).to(values.device, values.dtype)
