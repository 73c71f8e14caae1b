"""Residual networks with group normalization, which is independent of the batch."""

import math

import torch
from torch import nn

from hydra_node.training.config.model_config import ResNetSpec


class ResNet(nn.Module):
    """Image classifier: (N, H, W) or (N, C, H, W) -> (N, classes) logits."""

    def __init__(self, spec: ResNetSpec, planes: int, classes: int) -> None:
        super().__init__()
        first = spec.channels[0]
        self.planes = planes
        self.stem = nn.Sequential(nn.Conv2d(planes, first, 3, padding=1, bias=False), _norm(first), nn.ReLU())
        self.blocks = nn.Sequential(
            *(Block(in_channels, out_channels, stride) for in_channels, out_channels, stride in spec.blocks())
        )
        self.head = nn.Linear(spec.channels[-1], classes)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        images = features.view(features.shape[0], self.planes, *features.shape[-2:])
        logits: torch.Tensor = self.head(self.blocks(self.stem(images)).mean((2, 3)))
        return logits


class Block(nn.Module):
    """Basic residual block. The shortcut uses average pooling to downsample and a 1x1 convolution to change width."""

    def __init__(self, in_channels: int, out_channels: int, stride: int) -> None:
        super().__init__()
        self.path = nn.Sequential(
            nn.Conv2d(in_channels, out_channels, 3, stride, padding=1, bias=False),
            _norm(out_channels),
            nn.ReLU(),
            nn.Conv2d(out_channels, out_channels, 3, padding=1, bias=False),
            _norm(out_channels),
        )
        self.shortcut = (
            nn.Identity() if in_channels == out_channels else nn.Conv2d(in_channels, out_channels, 1, bias=False)
        )
        self.downsample = nn.Identity() if stride == 1 else nn.AvgPool2d(stride, ceil_mode=True)
        self.activation = nn.ReLU()

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        """Map (N, in_channels, H, W) to (N, out_channels, ceil(H / stride), ceil(W / stride))."""
        result: torch.Tensor = self.activation(self.shortcut(self.downsample(values)) + self.path(values))
        return result


def _norm(channels: int) -> nn.GroupNorm:
    return nn.GroupNorm(math.gcd(8, channels), channels)
