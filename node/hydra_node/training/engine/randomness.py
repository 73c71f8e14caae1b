"""Detection of models that draw random numbers, whose gradients no auditor can reproduce.

It observes calls and not the generators' states, which the other jobs of a validator share.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hydra_node.training.engine.compute import ModelFailedError

_SWITCHES = frozenset({"dropout", "dropout_p", "train", "training"})  # an operator draws nothing if one is zero
_draws: ContextVar[list[str]] = ContextVar("draws")


class RandomModelError(ModelFailedError):
    """A model drew random numbers."""


@contextlib.contextmanager
def forbid_randomness() -> Iterator[None]:
    """Raise RandomModelError at the end of the block if it has drawn from torch or NumPy's global generator."""
    _instrument_numpy()
    draws: list[str] = []
    token = _draws.set(draws)
    try:
        with _SeededOperators():  # type: ignore[no-untyped-call]  # torch does not annotate TorchDispatchMode
            yield
    finally:
        _draws.reset(token)
    if draws:
        raise RandomModelError(f"the model draws random numbers in {draws[0]}", remedy="choose another model")


class _SeededOperators(TorchDispatchMode):  # type: ignore[no-untyped-call]  # likewise
    """Records the operators that torch tags as random."""

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if torch.Tag.nondeterministic_seeded in func.tags:
            defaults = {each.name: each.default_value for each in func._schema.arguments}
            values = defaults | dict(zip(defaults, args, strict=False)) | (kwargs or {})
            if all(values[name] for name in _SWITCHES & values.keys()):
                _draws.get([]).append(str(func))
        return func(*args, **(kwargs or {}))


@functools.cache
def _instrument_numpy() -> None:
    """Wrap the methods of NumPy's global generator, which has no hook like torch's. Their results do not change."""

    def recording(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            _draws.get([]).append(f"numpy.random.{name}")
            return function(*args, **kwargs)

        return wrapper

    for name, value in list(vars(np.random).items()):
        if isinstance(getattr(value, "__self__", None), np.random.RandomState) and not name.endswith("_state"):
            setattr(np.random, name, recording(name, value))
