"""The model families that a spec can name: their sizes, what they fit, how many parameters they have. No torch here."""

import itertools
import math
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

Size = Annotated[int, Field(ge=1, le=65_536)]
Fraction = Annotated[float, Field(ge=0.0, lt=1.0, allow_inf_nan=False)]
Shape = tuple[int, ...]


class Part(BaseModel):
    """A part of a spec: cannot be changed, and knows no other fields."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=False)


class MlpSpec(Part):
    """Fully connected layers with ReLU between them; `hidden` are their widths."""

    family: Literal["mlp"]
    hidden: tuple[Size, ...] = Field(default=(64,), max_length=16)
    dropout: Fraction = 0.0

    def misfit(self, shape: Shape) -> str:
        """Why samples of this shape do not fit; empty if they do."""
        return ""

    def parameters(self, shape: Shape, classes: int) -> int:
        """How many numbers are trained."""
        return _dense([math.prod(shape), *self.hidden, classes])


class CnnSpec(Part):
    """Stages of `depth` 3x3 convolutions with ReLU, height and width halved after each stage but the first.

    `channels` are the widths of the stages, `hidden` those of fully connected layers after them; the input is
    height x width or channels x height x width.
    """

    family: Literal["cnn"]
    channels: tuple[Size, ...] = Field(default=(16, 32), min_length=1, max_length=8)
    depth: int = Field(default=1, ge=1, le=8)
    hidden: tuple[Size, ...] = Field(default=(), max_length=4)
    dropout: Fraction = 0.0

    def misfit(self, shape: Shape) -> str:
        """See MlpSpec."""
        return _picture_misfit("a cnn", shape, len(self.channels))

    def parameters(self, shape: Shape, classes: int) -> int:
        """See MlpSpec."""
        convolutions = sum((9 * inner + 1) * outer for inner, outer, _ in self.convolutions(shape))
        return convolutions + _dense([self.flat(shape), *self.hidden, classes])

    def flat(self, shape: Shape) -> int:
        """How many numbers the last convolution leaves of a sample."""
        height, width = shape[-2:]
        halvings = len(self.channels) - 1
        return self.channels[-1] * (height >> halvings) * (width >> halvings)

    def convolutions(self, shape: Shape) -> list[tuple[int, int, bool]]:
        """(channels in, channels out, whether the size is halved after it) of each convolution."""
        result = []
        inner = planes(shape)
        for stage, outer in enumerate(self.channels):
            for place in range(self.depth):
                result.append((inner, outer, stage > 0 and place == self.depth - 1))
                inner = outer
        return result


class ResNetSpec(Part):
    """Residual blocks of two 3x3 convolutions with group normalisation (He et al. 2016, Wu and He 2018).

    Each stage has `depth` blocks of one of the `channels` and begins with half the size of the one before.
    """

    family: Literal["resnet"]
    channels: tuple[Size, ...] = Field(default=(16, 32, 64), min_length=1, max_length=8)
    depth: int = Field(default=2, ge=1, le=32)

    def misfit(self, shape: Shape) -> str:
        """See MlpSpec."""
        return _picture_misfit("a resnet", shape, len(self.channels))

    def parameters(self, shape: Shape, classes: int) -> int:
        """See MlpSpec."""
        count = (9 * planes(shape) + 2) * self.channels[0]
        for inner, outer, _ in self.blocks():
            shortcut = inner * outer if inner != outer else 0
            count += 9 * inner * outer + 9 * outer * outer + 4 * outer + shortcut
        return count + _dense([self.channels[-1], classes])

    def blocks(self) -> list[tuple[int, int, int]]:
        """(channels in, channels out, stride) of each block."""
        result = []
        inner = self.channels[0]
        for stage, outer in enumerate(self.channels):
            for place in range(self.depth):
                result.append((inner, outer, 2 if stage > 0 and place == 0 else 1))
                inner = outer
        return result


class _Transformer(Part):
    width: Size = 128
    layers: int = Field(default=4, ge=1, le=96)
    heads: int = Field(default=4, ge=1, le=128)
    dropout: Fraction = 0.0

    def misfit(self, shape: Shape) -> str:
        """See MlpSpec."""
        if len(shape) != 1:
            return "a sample of text is one row of tokens"
        return "" if self.width % self.heads == 0 else f"a width of {self.width} is not divided by {self.heads} heads"

    def _body(self, shape: Shape, vocabulary: int, classes: int) -> int:
        width = self.width
        block = 12 * width * width + 13 * width
        return (vocabulary + shape[0]) * width + self.layers * block + 2 * width + _dense([width, classes])


class GptSpec(_Transformer):
    """Predicts each next token of a text (Radford et al. 2019); a sample is a row of tokens, `classes` their number."""

    family: Literal["gpt"]

    def parameters(self, shape: Shape, classes: int) -> int:
        """See MlpSpec."""
        return self._body(shape, classes, classes)


class TextSpec(_Transformer):
    """Sorts texts into classes; a sample is a row of tokens below `vocabulary`, filled up with token 0."""

    family: Literal["text"]
    vocabulary: int = Field(ge=2, le=1_048_576)

    def parameters(self, shape: Shape, classes: int) -> int:
        """See MlpSpec."""
        return self._body(shape, self.vocabulary, classes)


class PluginSpec(Part):
    """A model of an installed package: entry point `name` of the group `hydra_node.models`.

    `settings` are for the package. `size` is how many parameters the model has: everybody checks it.
    """

    family: Literal["plugin"]
    name: str = Field(min_length=1, max_length=128)
    settings: dict[str, Any] = {}
    size: int = Field(ge=1)

    def misfit(self, shape: Shape) -> str:
        """See MlpSpec."""
        return ""

    def parameters(self, shape: Shape, classes: int) -> int:
        """See MlpSpec."""
        return self.size


ModelSpec = Annotated[
    MlpSpec | CnnSpec | ResNetSpec | GptSpec | TextSpec | PluginSpec,
    Field(discriminator="family"),
]


def vocabulary(model: ModelSpec, classes: int) -> int:
    """How many different tokens the samples may hold; 0 if they are no text."""
    if isinstance(model, TextSpec):
        return model.vocabulary
    return classes if isinstance(model, GptSpec) else 0


def planes(shape: Shape) -> int:
    """Channels of a picture of height x width or channels x height x width."""
    return shape[0] if len(shape) == 3 else 1


def _picture_misfit(who: str, shape: Shape, stages: int) -> str:
    if len(shape) < 2:
        return f"{who} needs a shape of height x width or channels x height x width"
    height, width = shape[-2:]
    if min(height, width) >> (stages - 1) < 1:
        return f"{stages} stages halve {height}x{width} below one pixel"
    return ""


def _dense(sizes: list[int]) -> int:
    return sum((wide + 1) * narrow for wide, narrow in itertools.pairwise(sizes))
