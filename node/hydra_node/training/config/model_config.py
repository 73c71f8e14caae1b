"""Model family configurations, with input shape checks and parameter counts. Does not import torch."""

import itertools
import math
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

Size = Annotated[int, Field(ge=1, le=1 << 24)]
Fraction = Annotated[float, Field(ge=0.0, lt=1.0, allow_inf_nan=False)]
Shape = tuple[int, ...]
TaskName = Literal["causal-lm", "text-classification", "image-classification"]
_Mean = Annotated[float, Field(ge=-1e4, le=1e4)]
_Std = Annotated[float, Field(ge=1e-2, le=1e4)]


class FrozenConfig(BaseModel):
    """Base class of spec sections: immutable, and rejects unknown fields."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=False)


class _ModelConfig(FrozenConfig):
    def check_shape(self, shape: Shape) -> None:
        """Raise ValueError if the model cannot take samples of this shape. By default, any shape is accepted."""


class MlpSpec(_ModelConfig):
    """Multilayer perceptron with ReLU activations; `hidden` lists the hidden layer widths."""

    family: Literal["mlp"]
    hidden: tuple[Size, ...] = Field(default=(64,), max_length=16)
    dropout: Fraction = 0.0

    def parameter_count(self, shape: Shape, classes: int) -> int:
        return _dense([math.prod(shape), *self.hidden, classes])


class CnnSpec(_ModelConfig):
    """Stages of `depth` 3x3 convolutions with ReLU, with 2x2 max pooling after every stage but the first.

    `channels` lists the stage widths and `hidden` the widths of the linear head. Inputs are (H, W) or (C, H, W).
    """

    family: Literal["cnn"]
    channels: tuple[Size, ...] = Field(default=(16, 32), min_length=1, max_length=8)
    depth: int = Field(default=1, ge=1, le=8)
    hidden: tuple[Size, ...] = Field(default=(), max_length=4)
    dropout: Fraction = 0.0

    def check_shape(self, shape: Shape) -> None:
        _check_image_shape(self.family, shape, len(self.channels))

    def parameter_count(self, shape: Shape, classes: int) -> int:
        convolutions = sum(
            (9 * in_channels + 1) * out_channels for in_channels, out_channels, _ in self.convolutions(shape)
        )
        return convolutions + _dense([self.flat_features(shape), *self.hidden, classes])

    def flat_features(self, shape: Shape) -> int:
        """Return the number of features per sample after the last stage."""
        height, width = shape[-2:]
        halvings = len(self.channels) - 1
        return self.channels[-1] * (height >> halvings) * (width >> halvings)

    def convolutions(self, shape: Shape) -> list[tuple[int, int, bool]]:
        """Return (in_channels, out_channels, followed by pooling) for each convolution."""
        result = []
        in_channels = image_channels(shape)
        for stage, out_channels in enumerate(self.channels):
            for index in range(self.depth):
                result.append((in_channels, out_channels, stage > 0 and index == self.depth - 1))
                in_channels = out_channels
        return result


class GptSpec(_ModelConfig):
    """Causal language model (Radford et al. 2019). The spec's `classes` is the vocabulary size."""

    family: Literal["gpt"]
    width: Size = 128
    layers: int = Field(default=4, ge=1, le=96)
    heads: int = Field(default=4, ge=1, le=128)
    dropout: Fraction = 0.0

    def check_shape(self, shape: Shape) -> None:
        if len(shape) != 1:
            raise ValueError(f"a text sample must be a 1-D token sequence, got shape {list(shape)}")
        if self.width % self.heads:
            raise ValueError(f"width {self.width} is not divisible by {self.heads} heads")

    def parameter_count(self, shape: Shape, classes: int) -> int:
        width = self.width
        block = 12 * width * width + 13 * width
        return (classes + shape[0]) * width + self.layers * block + 2 * width + _dense([width, classes])


class PluginSpec(_ModelConfig):
    """A model provided by the entry point `name` in the group `hydra_node.models`.

    `settings` is passed to the plug-in. Every member verifies `size`, the number of trainable parameters,
    and checks its memory against `size` plus `frozen`.
    """

    family: Literal["plugin"]
    name: str = Field(min_length=1, max_length=128)
    settings: dict[str, Any] = {}
    size: int = Field(ge=1, lt=1 << 48)
    frozen: int = Field(default=0, ge=0, lt=1 << 48)

    def parameter_count(self, shape: Shape, classes: int) -> int:
        return self.size


class PretrainedSpec(_ModelConfig):
    """A transformers model, whose config and weights are in the spec's `weights`. Written by `job create --model`.

    Attributes:
        task: Selects the head and the loss.
        lora: LoRA rank, or 0 for no adapters.
        head_only: Whether the backbone is frozen.
        size: Number of trainable parameters.
        frozen: Number of frozen parameters.
        vocabulary: Number of token IDs.
        segments: Number of segment (token type) IDs in use; 2 for text pairs in BERT.
        targets_per_sample: Mean number of predicted tokens per sample.
        pixel_mean: Per-channel value subtracted from pixels in [0, 255].
        pixel_std: Per-channel divisor, applied after `pixel_mean`.
    """

    family: Literal["pretrained"]
    task: TaskName
    lora: int = Field(default=0, ge=0, le=1024)
    head_only: bool = False
    size: int = Field(ge=1, lt=1 << 48)
    frozen: int = Field(default=0, ge=0, lt=1 << 48)
    vocabulary: Size = 1
    segments: int = Field(default=1, ge=1, le=16)
    targets_per_sample: float = Field(default=1.0, ge=1.0, le=1 << 24)
    pixel_mean: tuple[_Mean, _Mean, _Mean] = (0.0, 0.0, 0.0)
    pixel_std: tuple[_Std, _Std, _Std] = (255.0, 255.0, 255.0)

    def check_shape(self, shape: Shape) -> None:
        if not (shape[:-2] == (3,) if self.task == "image-classification" else len(shape) == 1):
            raise ValueError(f"shape must be (3, height, width) for images or (length,) for texts, got {list(shape)}")

    def parameter_count(self, shape: Shape, classes: int) -> int:
        return self.size


ModelSpec = Annotated[MlpSpec | CnnSpec | GptSpec | PluginSpec | PretrainedSpec, Field(discriminator="family")]


def vocabulary(model: ModelSpec, classes: int) -> int:
    """Return the vocabulary size, or 0 if the model does not take tokens."""
    return classes if isinstance(model, GptSpec) else 0


def image_channels(shape: Shape) -> int:
    """Return the channel count of an (H, W) or (C, H, W) image."""
    return shape[0] if len(shape) == 3 else 1


def _check_image_shape(family: str, shape: Shape, stages: int) -> None:
    if len(shape) < 2:
        raise ValueError(f"a {family} needs a shape of (height, width) or (channels, height, width), got {list(shape)}")
    height, width = shape[-2:]
    if min(height, width) >> (stages - 1) < 1:
        raise ValueError(f"{stages} stages downsample {height}x{width} below one pixel")


def _dense(sizes: list[int]) -> int:
    return sum((fan_in + 1) * fan_out for fan_in, fan_out in itertools.pairwise(sizes))
