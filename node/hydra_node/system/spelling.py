"""Makes the errors of the Python API name arguments, such as `max_length`, where their message has a flag.

The code that raises an error does not know who called it, so it always writes the flag. The command line undoes this
translation, in `cli/console/typer_adapter.py`.
"""

import functools
import inspect
import re
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

from hydra_node.errors import HydraError
from hydra_node.system.options import Options, python_names

P = ParamSpec("P")
T = TypeVar("T")

# Flags that belong to no `Options` class, and have another name in Python.
_IRREGULAR = {
    "--local": "Client.train_locally",
    "--no-train": "train=False",
    "--set": "parameters",
}


def api_function(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function of the Python API, so that its errors name arguments instead of flags."""

    @functools.wraps(function)
    def translating(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except HydraError as error:
            error.respell({})
            regular = {flag: flag[2:].replace("-", "_") for flag in re.findall("--[a-z-]+", str(error))}
            requests = [type(each) for each in (*args, *kwargs.values()) if isinstance(each, Options)]
            error.respell(regular | _IRREGULAR | python_names(*requests))
            raise

    return translating


def api_class(cls: type[T]) -> type[T]:
    """Apply `api_function` to the public methods and properties of a class."""
    public: dict[str, Any] = {name: member for name, member in vars(cls).items() if not name.startswith("_")}
    for name, member in public.items():
        if inspect.isfunction(member):
            setattr(cls, name, api_function(member))
        elif isinstance(member, property) and member.fget:
            setattr(cls, name, member.getter(api_function(member.fget)))
    return cls
