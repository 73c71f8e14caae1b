"""Detection of models that draw random numbers, whose gradients no auditor can reproduce."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hydra_node.training.engine.compute import ModelFailedError

_SWITCHES = frozenset({"dropout", "dropout_p", "train", "training"})  # an operator draws nothing if one is zero


class RandomModelError(ModelFailedError):
    """A model drew random numbers."""


class _SeededOperators(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Records this thread's random operators. The generator's state would also show those of other threads."""

    found = ""

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if torch.Tag.nondeterministic_seeded in func.tags:
            defaults = {each.name: each.default_value for each in func._schema.arguments}
            values = defaults | dict(zip(defaults, args, strict=False)) | (kwargs or {})
            if all(values[name] for name in _SWITCHES & values.keys()):
                self.found = str(func)
        return func(*args, **(kwargs or {}))


@contextlib.contextmanager
def forbid_randomness() -> Iterator[None]:
    """Raise RandomModelError at the end of the block if it has drawn from the generators of torch or NumPy."""
    before = _numpy_state()
    with _SeededOperators() as mode:  # type: ignore[no-untyped-call]
        yield
    if mode.found or _numpy_state() != before:
        raise RandomModelError(
            f"the model draws random numbers in {mode.found or 'numpy.random'}", remedy="choose another model"
        )


def _numpy_state() -> tuple[bytes, int]:
    state: Any = np.random.get_state()
    return state[1].tobytes(), state[2]
