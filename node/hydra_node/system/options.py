'''Options that are declared once, as the fields of a frozen dataclass.

    @dataclass(frozen=True, kw_only=True)
    class TrainingOptions(Options):
        max_length: Annotated[int | None, Meta(ge=4)] = None
        """Maximum tokens per sample."""

This field is the Python argument `max_length` and the key `max-length` of a job file. A command that offers it as a
flag calls it `--max-length`, and so does the source of every message. The first paragraph of its docstring is its help.
A field whose type is another `Options` class is a section, and adds that class's fields. `cli/console/flags.py` turns
the fields into a command's flags.
'''

import ast
import dataclasses
import functools
import inspect
import itertools
import math
import operator
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from enum import Enum
from numbers import Integral, Number, Real
from os import PathLike
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, ForwardRef, Literal, Union, get_args, get_origin

from msgspec import Meta

from hydra_node.errors import HydraError, InvalidOptionError

_ACCEPTED_TYPES: dict[object, Any] = {int: Integral, float: Real, Path: str | PathLike, str | int: str | Number}
_BOUNDS = {"gt": "above", "ge": "at least", "lt": "below", "le": "at most"}
_ANSWERS = {"yes": True, "true": True, "no": False, "false": False}


@dataclass(frozen=True)
class Flag:
    """An annotation that changes how a field of an `Options` class appears on the command line and in job files.

    Attributes:
        name: The flag, if it is not the field's name: "--trainer" for `trainers`, or "--on/--off" for a switch. A short
            form may follow a space.
        common: Whether most people need it, so that `--help` lists it first.
        repeatable: Whether it takes several values although the field's type is not a `Sequence`.
        in_file: Whether a job file, which may come from somebody else, can set it.
        offered: Whether it can be a flag or a key at all.
    """

    name: str = ""
    common: bool = False
    repeatable: bool = False
    in_file: bool = True
    offered: bool = True


COMMON = Flag(common=True)
NO_FLAG = Flag(offered=False)


class Options:
    """The base class of frozen dataclasses whose fields are a user's options, in Python, as flags and in job files.

    Every field is checked against its annotation however the object was made, also by `dataclasses.replace`, and a
    wrong value raises `InvalidOptionError`. Equal values get one form: a list becomes a tuple, a NumPy scalar a Python
    number, and an amount of tokens its text.
    """

    def __post_init__(self) -> None:
        try:
            for name, option in options_of(type(self)).items():
                object.__setattr__(self, name, option.check(getattr(self, name)))
            self._validate()
        except HydraError as error:
            error.respell(python_names(type(self)))
            raise

    def _validate(self) -> None:
        """Raise a HydraError if the options break a rule that their annotations cannot express."""

    def changed_flags(self, *names: str) -> list[str]:
        """Return the command-line flags of the options that the user has set to other values than their defaults.

        Only the fields in `names` are considered, or all fields if none is named.
        """
        options = options_of(type(self))
        return [options[name].flag for name in names or options if getattr(self, name) != options[name].default]

    def reject_changed(self, reason: str, *names: str) -> None:
        """Raise InvalidOptionError if the user has set an option that does not apply.

        Args:
            reason: What the options conflict with. The message reads "--flag cannot be used with {reason}".
            names: The fields that must have their defaults. All fields if none is named.
        """
        for flag in self.changed_flags(*names):
            raise InvalidOptionError(f"{flag} cannot be used with {reason}", remedy=f"remove {flag}")


@dataclass(frozen=True)
class Option:
    """The description of one field of an `Options` class, from which its flag, its help and its checks follow.

    Attributes:
        owner: The `Options` class.
        field: The dataclass field.
        kind: The type of one value. A class of your own needs a method `parse(text)` that raises ValueError with what
            it expected. A type in quotes, which would be slow to import, is not checked.
        is_optional: Whether the value may be None.
        is_sequence: Whether the field holds several values.
        bounds: The limits on a number, by the names "gt", "ge", "lt" and "le".
        style: The field's `Flag` annotation, or the default one.
    """

    owner: type
    field: dataclasses.Field[Any]
    kind: Any
    is_optional: bool
    is_sequence: bool
    bounds: Mapping[str, float]
    style: Flag

    @property
    def name(self) -> str:
        return self.field.name

    @property
    def declarations(self) -> list[str]:
        """The option's command-line flag and any short form, such as ["--yes", "-y"], as Typer takes them."""
        return self.style.name.split() or ["--" + self.name.replace("_", "-")]

    @property
    def flag(self) -> str:
        """The option's main command-line flag, such as "--max-length"."""
        return self.declarations[0].partition("/")[0]

    @property
    def default(self) -> Any:
        """The default value, or `dataclasses.MISSING` if the option is required."""
        factory = self.field.default_factory
        return self.field.default if factory is dataclasses.MISSING else factory()

    @property
    def help(self) -> str:
        """The option's help text: the first paragraph of the field's docstring, on one line."""
        declaring = next(each for each in self.owner.__mro__ if self.name in inspect.get_annotations(each))
        docstring = _field_docstrings(declaring.__module__)[declaring.__name__, self.name]
        return " ".join(docstring.split("\n\n")[0].split())

    @property
    def takes_several(self) -> bool:
        """Whether the option takes several values.

        If so, its flag may be repeated, and its key in a job file may be a list.
        """
        return self.is_sequence or self.style.repeatable

    @property
    def is_section(self) -> bool:
        """Whether the field holds another `Options` object, whose own fields become flags in its place."""
        return inspect.isclass(self.kind) and issubclass(self.kind, Options)

    @property
    def is_amount(self) -> bool:
        """Whether the option is an amount of tokens, which stays text until a network's currency parses it."""
        return bool(self.kind == str | int)

    @property
    def choices(self) -> dict[str, Any]:
        """The allowed values of an option whose type is an enum or a `Literal`, by their text. Otherwise empty."""
        if inspect.isclass(self.kind) and issubclass(self.kind, Enum):
            return {each.value: each for each in self.kind}
        return {each: each for each in get_args(self.kind) if get_origin(self.kind) is Literal}

    @property
    def allowed(self) -> str:
        """The values that the option accepts in words, such as "at least 4" or "one of a, b". Empty if any will do."""
        if self.choices:
            return f"one of {', '.join(self.choices)}"
        return " and ".join(f"{_BOUNDS[relation]} {bound:,.12g}" for relation, bound in self.bounds.items())

    def parse(self, text: str) -> Any:
        """Convert the text of a flag or a setting to the option's type, and check it. Raises InvalidOptionError."""
        if not text and (self.kind is Path or isinstance(self.kind, ForwardRef)):
            raise self._invalid(text, "a name")  # or a script's unset variable would stand for the current folder
        value: object = text
        try:
            if self.kind is bool:
                value = _ANSWERS[text.lower()]
            elif self.kind in (int, float):
                value = self.kind(text)
        except KeyError, ValueError:
            raise self._invalid(text, {bool: "yes or no", int: "an integer", float: "a number"}[self.kind]) from None
        return self._check_one(value)

    def check(self, value: Any) -> Any:
        """Check a Python value for this option, and return it in the form that the field stores.

        Raises:
            InvalidOptionError: The value has the wrong type, or is out of bounds.
        """
        if value is None and self.is_optional:
            return None
        if not self.is_sequence:
            return self._check_one(value)
        is_single = isinstance(value, str) or not isinstance(value, Collection)
        items = [self._check_one(each) for each in ([value] if is_single else value)]
        if isinstance(value, Set):
            items.sort()  # a set's order differs between runs, so a repeated request would escrow a second reward
        return tuple(items)

    def _check_one(self, value: Any) -> Any:
        if isinstance(self.kind, ForwardRef):
            return value
        if choices := self.choices:
            if not isinstance(value, str) or value not in choices:
                raise self._invalid(value, self.allowed)
            return choices[value]
        if isinstance(value, str) and hasattr(self.kind, "parse"):
            try:
                return self.kind.parse(value)
            except ValueError as error:
                raise self._invalid(value, str(error)) from None
        if getattr(value, "shape", None) == ():  # a NumPy scalar
            value = value.item()
        require_type(self.flag, value, self.kind)
        if self.kind in (int, float):
            return self.kind(self._within_bounds(value))
        if self.kind is Path:
            return Path(value)
        return str(value) if self.is_amount else value

    def _within_bounds(self, number: float) -> float:
        if not -math.inf < number < math.inf:
            raise self._invalid(number, "a finite number")
        if not all(getattr(operator, relation)(number, bound) for relation, bound in self.bounds.items()):
            raise self._invalid(number, self.allowed)
        return number

    def _invalid(self, value: object, expected: str) -> InvalidOptionError:
        shown = value[:80] if isinstance(value, str) else value
        return InvalidOptionError(f"{self.flag} is {shown!r}", expected=expected)


def options_of(owner: type) -> Mapping[str, Option]:
    """Return the description of each field of an `Options` class, by the field's name."""
    return {field.name: _read_annotation(owner, field) for field in dataclasses.fields(owner)}


def flatten_options(owner: type) -> Iterator[Option]:
    """Yield the description of each field of an `Options` class, with nested `Options` replaced by their own fields."""
    for option in options_of(owner).values():
        if option.is_section:
            yield from flatten_options(option.kind)
        else:
            yield option


def python_names(owner: type) -> dict[str, str]:
    """Return the Python name of each flag of an `Options` class, such as {"--max-length": "max_length"}."""
    return {option.flag: option.name for option in (*options_of(owner).values(), *flatten_options(owner))}


def require_type(name: str, value: object, annotation: Any) -> None:
    """Raise InvalidOptionError unless `value` has the type in `annotation`. The message calls the argument `name`.

    The items of a collection are not checked.
    """
    kinds = [get_origin(each) or each for each in _alternatives(annotation)]
    accepted = _ACCEPTED_TYPES.get(annotation) or tuple(_ACCEPTED_TYPES.get(kind, kind) for kind in kinds)
    is_stray_bool = isinstance(value, bool) and bool not in kinds  # Python counts True as the integer 1
    if is_stray_bool or not isinstance(value, accepted):
        expected = " or ".join(kind.__name__ for kind in kinds).replace("NoneType", "None")
        raise InvalidOptionError(f"{name} is of type {type(value).__name__}", expected=expected)


def _alternatives(annotation: Any) -> tuple[Any, ...]:
    return get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)


@functools.cache
def _read_annotation(owner: type, field: dataclasses.Field[Any]) -> Option:
    if isinstance(field.type, str):  # `from __future__ import annotations` would silently turn all checks off
        raise TypeError(f'the type of {field.name} is a string; to leave it unchecked, write Annotated["...", Flag()]')
    annotation, *marks = get_args(field.type) if get_origin(field.type) is Annotated else (field.type,)
    alternatives = _alternatives(annotation)
    kind = functools.reduce(operator.or_, (each for each in alternatives if each is not NoneType))
    is_sequence = get_origin(kind) in (Sequence, tuple)
    meta = next((each for each in marks if isinstance(each, Meta)), Meta())
    return Option(
        owner,
        field,
        kind=get_args(kind)[0] if is_sequence else kind,
        is_optional=NoneType in alternatives,
        is_sequence=is_sequence,
        bounds={relation: getattr(meta, relation) for relation in _BOUNDS if getattr(meta, relation) is not None},
        style=next((each for each in marks if isinstance(each, Flag)), Flag()),
    )


@functools.cache
def _field_docstrings(module: str) -> dict[tuple[str, str], str]:
    """Return the docstrings in a module by class and field. Python discards them, so they are read from the source."""
    statements = ast.parse(inspect.getsource(sys.modules[module])).body
    docstrings = {}
    for owner in (each for each in statements if isinstance(each, ast.ClassDef)):
        for pair in itertools.pairwise(owner.body):
            match pair:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    docstrings[owner.name, name] = text
    return docstrings
