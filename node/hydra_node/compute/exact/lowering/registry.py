"""The tables of supported ATen operators, by name."""

from collections.abc import Callable
from typing import Any, TypeVar

Lowering = Callable[..., Any]
_Function = TypeVar("_Function", bound=Lowering)

OPERATORS: dict[str, Lowering] = {}
"""Operators that compute new tensors from tensors."""
VIEWS: dict[str, Lowering] = {}
"""Operators whose result shares its elements with their first argument, so that writing to one changes both."""
FACTORIES: dict[str, Lowering] = {}
"""Operators without a tensor argument. They first receive the `Builder`, and the requested `ValueKind` or None."""


def lowers(*names: str, table: dict[str, Lowering] = OPERATORS) -> Callable[[_Function], _Function]:
    """Register a function for all overloads of the named ATen operators."""

    def register(function: _Function) -> _Function:
        table.update(dict.fromkeys(names, function))
        return function

    return register
