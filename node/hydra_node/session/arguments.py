"""Checks of what a caller passes to the API, so that a mistake is named at once instead of failing deep inside."""

import dataclasses
from collections.abc import Collection, Sequence
from numbers import Integral, Real
from os import PathLike
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin

from hydra_node.errors import InvalidOptionError

_EQUIVALENTS: dict[object, type] = {int: Integral, float: Real, Path: PathLike, tuple: Collection, Sequence: Collection}
_POSITIVE = ("max_items", "window", "duration", "local_steps")  # 0 would be taken for None, which selects the default


def require_type(name: str, value: object, annotation: Any) -> None:
    """Raise InvalidOptionError unless an argument fits its annotation. The items of a collection are not checked."""
    alternatives = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
    kinds = [str if get_origin(each) is Literal else get_origin(each) or each for each in alternatives]
    if not any(isinstance(value, _EQUIVALENTS.get(kind, kind)) for kind in kinds):
        expected = " or ".join(kind.__name__ for kind in kinds).replace("NoneType", "None")
        raise InvalidOptionError(f"{name} is of type {type(value).__name__}", expected=expected)


def check_fields(options: Any) -> None:
    """Raise InvalidOptionError if a field of a dataclass, or of one within it, has a wrong type or is wrongly 0."""
    for field in dataclasses.fields(options):
        value = getattr(options, field.name)
        # A quoted annotation names classes that are slow to import, and an amount is parsed from any value's text.
        if isinstance(field.type, str) or field.type == str | int:
            continue
        require_type(field.name, value, field.type)
        if dataclasses.is_dataclass(value):
            check_fields(value)
        elif field.name in _POSITIVE and value is not None and value <= 0:
            raise InvalidOptionError(f"{field.name} is {value}", expected="a positive number, or None for the default")
