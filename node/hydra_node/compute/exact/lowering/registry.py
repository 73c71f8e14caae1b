"""The tables that map the name of each supported ATen operator to the function that expresses it as graph nodes."""

from collections.abc import Callable
from typing import Any

Lowering = Callable[..., Any]

OPERATORS: dict[str, Lowering] = {}
"""The functions that translate torch operators into graph nodes, by ATen name, except for `VIEWS` and `FACTORIES`."""
VIEWS: dict[str, Lowering] = {}
"""The functions that translate torch's view operators, such as `transpose`, into graph values, by ATen name.

The result of such an operator shares its elements with its first argument.
"""
FACTORIES: dict[str, Lowering] = {}
"""The functions that translate torch's tensor-creating operators, such as `zeros`, into graph nodes, by ATen name.

Before the operator's own arguments, each function receives the graph's `Builder`, and the requested element type as a
`ValueKind` or None.
"""


def lowers[Function: Lowering](*names: str, table: dict[str, Lowering] = OPERATORS) -> Callable[[Function], Function]:
    """Return a decorator that registers a function as the translation of the named ATen operators into graph nodes.

    The function serves all overloads of those operators, and is entered into `table`.
    """

    def register(function: Function) -> Function:
        table.update(dict.fromkeys(names, function))
        return function

    return register
