"""Lowerings of torch's random operators, such as dropout.

The numbers are a hash of each sample's key, so they depend neither on the machine nor on the sample's row in a batch.
"""

import math
from typing import Any

import torch

from hydra_node.compute.exact.builder import Builder, Operand, Value, ValueKind, binary
from hydra_node.compute.exact.graph import Operator, Shape
from hydra_node.compute.exact.lowering.registry import Lowering

_WEYL = 0x9E3779B9 - 2**32  # 2^32 divided by the golden ratio
_FRACTION_BITS = 24


def _mix(bits: Value) -> Value:
    """Scramble 32 bits with the finalizer of MurmurHash3 (Appleby 2011)."""
    bits = (bits ^ binary(Operator.SHIFT_RIGHT, bits, 16)) * (0x85EBCA6B - 2**32)
    bits = (bits ^ binary(Operator.SHIFT_RIGHT, bits, 13)) * (0xC2B2AE35 - 2**32)
    return bits ^ binary(Operator.SHIFT_RIGHT, bits, 16)


class KeyedRandom:
    """Translates torch's random operators, such as dropout, into graph nodes that give the same numbers on every
    machine.

    The numbers are hashes of the graph's input "key", which holds one seed for each of the batch's `samples`, and of a
    counter of the random operators so far. Use one instance for tracing one model.

    The counter is stored as the seed of torch's global generator. Code that saves and restores that generator, as
    activation checkpointing does for the backward pass, therefore gets the same random numbers again.
    """

    def __init__(self, builder: Builder, samples: int) -> None:
        self._builder = builder
        self._samples = samples
        self._draws: set[int] = set()

    def operators(self) -> dict[str, Lowering]:
        """Return the functions that translate torch's random operators into graph nodes, by their ATen names."""
        return {
            "rand": self._uniform,
            "randn": self._normal,
            "rand_like": lambda like: self._uniform(like.shape),
            "randn_like": lambda like: self._normal(like.shape),
            "uniform": lambda like, low=0.0, high=1.0: self._uniform(like.shape) * (high - low) + low,
            "normal": self._scaled_normal,
            "bernoulli": self._bernoulli,
            "native_dropout": self._dropout,
            "lt": self._less,
        }

    def _uniform(self, shape: Shape) -> Value:
        """Return numbers in [0, 1). A tensor whose first axis does not span the samples uses the first one's key."""
        keys = self._builder.input("key", ValueKind.INT, (self._samples,))
        if not shape or shape[0] % self._samples:
            keys = keys.narrow(0, 0, 1)
        draw = torch.default_generator.initial_seed()
        torch.default_generator.manual_seed(draw + 1)
        seeds = _mix(_mix(keys) + draw).reshape((-1, 1))
        counters = self._builder.range(math.prod(shape) // seeds.shape[0])
        bits = binary(Operator.SHIFT_RIGHT, _mix(counters * _WEYL + seeds), 32 - _FRACTION_BITS)
        numbers = bits * (1 / (1 << _FRACTION_BITS))
        self._draws.add(numbers.view.node)
        return numbers.reshape(shape)

    def _normal(self, shape: Shape) -> Value:
        """Transform two uniform numbers (Box and Muller 1958)."""
        radius = ((1 - self._uniform(shape)).apply(Operator.LOG) * -2).apply(Operator.SQRT)
        return radius * (self._uniform(shape) * math.tau).apply(Operator.COS)

    def _scaled_normal(self, *arguments: Any) -> Value:
        match arguments:
            case (Value() as like, center, deviation):  # Tensor.normal_
                shape = like.shape
            case (center, deviation, size):
                shape = tuple(size)
            case _:
                center, deviation = arguments
                shape = (center + deviation).shape
        numbers: Value = self._normal(shape) * deviation + center
        return numbers

    def _bernoulli(self, like: Value, probability: Operand | None = None) -> Value:
        chosen = self._uniform(like.shape) < (like if probability is None else probability)
        return chosen.to(like.kind)

    def _dropout(self, values: Value, probability: float, training: bool | None) -> tuple[Value, Value]:
        if training is False:
            probability = 0.0
        kept = self._uniform(values.shape) < 1 - probability
        scale = 1 / (1 - probability) if probability < 1 else 0.0
        return values * kept * scale, kept

    def _less(self, left: Value, right: Operand) -> Value:
        """LayerDrop branches on `torch.rand([]) < p` even if p is zero, when the outcome is known."""
        if left.view.node in self._draws and right == 0:
            return self._builder.constant(False).expand(left.shape)
        return left < right
