"""The tables that map the name of each supported ATen operator to the function that expresses it as graph nodes."""

from collections.abc import Callable
from typing import Any, TypeVar

Lowering = Callable[..., Any]
_Function = TypeVar("_Function", bound=Lowering)

OPERATORS: dict[str, Lowering] = {}
"""The lowering of each torch operator that computes new tensors from tensors, by its ATen name."""
VIEWS: dict[str, Lowering] = {}
"""The lowering of each torch operator whose result shares its elements with its first argument, by its ATen name."""
FACTORIES: dict[str, Lowering] = {}
"""The lowering of each torch operator that creates a tensor from no other, such as `zeros`, by its ATen name.

These functions first receive the `Builder`, and the requested `ValueKind` or None.
"""


def lowers(*names: str, table: dict[str, Lowering] = OPERATORS) -> Callable[[_Function], _Function]:
    """Return a decorator that registers a function as the translation of the named ATen operators into graph nodes.

    The function serves all overloads of those operators, and is entered into `table`.
    """

    def register(function: _Function) -> _Function:
        table.update(dict.fromkeys(names, function))
        return function

    return register
