"""Initialize a module with the same weights on every machine.

torch's random integers are portable. Its random floats are not, because it derives them with the platform's `log` and
`cos` and with fused multiplications. Neither are tables that a constructor computes, such as rotary frequencies.
"""

import contextlib
import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch._ops import OpOverload
from torch.utils._pytree import tree_map_only

from hydra_node.compute.exact import reference
from hydra_node.compute.exact.dispatch import EagerDispatchMode

_CHUNK = 1 << 16  # numbers drawn at a time, so that the intermediate results stay in the cache
_RESOLUTION = 1 << 24
LOCK = threading.RLock()  # all threads share torch's generator and its settings
"""The lock to hold while seeding or using torch's global random generator, which all threads share."""
# Platforms differ in the last bit of these. In float64, that bit almost never survives the rounding to float32.
_WIDENED = frozenset(
    {"pow", "exp", "expm1", "log", "log1p", "sin", "cos", "tanh", "erf", "erfinv", "sqrt", "rsqrt", "linspace"}
)


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Make the weights of modules that are created or initialized inside the block depend only on `seed`.

    It covers uniform, normal and truncated normal initialization, but not `torch.nn.init.orthogonal_`. torch's
    generator is restored afterwards.

    Example:
        >>> with seeded(0):
        ...     model = torch.nn.Linear(4, 2)
    """
    with LOCK, torch.random.fork_rng(devices=[]), _PortableMode():  # type: ignore[no-untyped-call]
        torch.default_generator.manual_seed(seed)
        yield


def _uniform(count: int, generator: torch.Generator | None) -> Tensor:
    return torch.randint(_RESOLUTION, (count,), generator=generator, device="cpu").float() * (1 / _RESOLUTION)


def _normal(count: int, generator: torch.Generator | None) -> Tensor:
    """Transform pairs of uniform numbers (Box and Muller 1958)."""
    radius = reference.sqrt(reference.log(1 - _uniform(count, generator)) * -2)
    return radius * reference.sine(_uniform(count, generator) * math.tau, 0.5)


def _draw(
    distribution: Callable[[int, torch.Generator | None], Tensor], like: Tensor, generator: torch.Generator | None
) -> Tensor:
    numbers = torch.empty(like.numel(), dtype=torch.float32, device="cpu")
    for chunk in torch.split(numbers, _CHUNK):
        chunk.copy_(distribution(len(chunk), generator))
    return numbers.view(like.shape).to(like.device)


class _PortableMode(EagerDispatchMode):  # type: ignore[no-untyped-call]
    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__.removesuffix("_")
        if name in _WIDENED and "out" not in kwargs:
            return _widened(func, args, kwargs)
        # The operator itself checks the arguments and allocates the result. Its values are then replaced.
        if name not in ("uniform", "rand", "rand_like", "normal", "randn", "randn_like"):
            return func(*args, **kwargs)
        generator = kwargs.get("generator")
        source = generator or torch.default_generator
        position = source.get_state()
        result = func(*args, **kwargs)
        source.set_state(position)  # how many numbers it consumed depends on the platform
        if result.is_meta or not result.numel():
            return result
        named = zip(func._schema.arguments, args, strict=False)
        parameters = [value for argument, value in named if argument.name in ("from", "to", "mean", "std")]
        first, second = parameters + [0.0, 1.0][len(parameters) :]
        if name in ("uniform", "rand", "rand_like"):
            return result.copy_(_draw(_uniform, result, generator).mul_(second - first).add_(first))
        return result.copy_(_draw(_normal, result, generator).mul_(second).add_(first))


def _widened(func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor:
    """Run an operator in float64, and round its result to the type that it would have had."""
    wide_args = tree_map_only(Tensor, lambda tensor: tensor.to(torch.float64, copy=True), list(args))
    wide_kwargs = dict(kwargs)
    if func.overloadpacket is torch.ops.aten.linspace:
        wide_kwargs["dtype"] = torch.float64
    result: Tensor = func(*args, **kwargs)
    if result.dtype is torch.float32:
        result.copy_(func(*wide_args, **wide_kwargs))
    return result
