"""Residual networks with group normalisation, which looks at one sample at a time."""

import math

import torch
from torch import nn

from hydra_node.training.config.model_config import ResNetSpec


class ResNet(nn.Module):
    """(samples, height, width) or (samples, planes, height, width) -> (samples, classes)."""

    def __init__(self, spec: ResNetSpec, planes: int, classes: int) -> None:
        super().__init__()
        first = spec.channels[0]
        self.planes = planes
        self.stem = nn.Sequential(nn.Conv2d(planes, first, 3, padding=1, bias=False), _norm(first), nn.ReLU())
        self.blocks = nn.Sequential(*(Block(inner, outer, stride) for inner, outer, stride in spec.blocks()))
        self.head = nn.Linear(spec.channels[-1], classes)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        """Logits."""
        pictures = features.view(len(features), self.planes, *features.shape[-2:])
        logits: torch.Tensor = self.head(self.blocks(self.stem(pictures)).mean((2, 3)))
        return logits


class Block(nn.Module):
    """relu(x + two convolutions of x); where the size changes, x goes through a 1x1 convolution."""

    def __init__(self, inner: int, outer: int, stride: int) -> None:
        super().__init__()
        self.path = nn.Sequential(
            nn.Conv2d(inner, outer, 3, stride, padding=1, bias=False),
            _norm(outer),
            nn.ReLU(),
            nn.Conv2d(outer, outer, 3, padding=1, bias=False),
            _norm(outer),
        )
        self.shortcut = nn.Identity() if inner == outer else nn.Conv2d(inner, outer, 1, bias=False)
        self.shrink = nn.Identity() if stride == 1 else nn.AvgPool2d(stride, ceil_mode=True)

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        """(samples, inner, height, width) -> (samples, outer, height / stride, width / stride), rounded up."""
        return torch.relu(self.shortcut(self.shrink(values)) + self.path(values))


def _norm(channels: int) -> nn.GroupNorm:
    return nn.GroupNorm(math.gcd(8, channels), channels)
