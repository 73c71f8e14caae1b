"""The base class of documents that strangers send or that are hashed on chain, such as a job's spec.

Write a field's bounds as `Annotated[int, Meta(ge=1)]`, and rules that span fields in `_validate`. Every method raises
`msgspec.ValidationError`, a ValueError, whose message starts with the field: "optimizer.lr: expected `float` > 0.0".
"""

import difflib
import functools
import json
import numbers
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated, Any, Self

import msgspec
from msgspec import Meta, ValidationError, structs

# Unicode's control, format, surrogate and private characters. They are listed, because `unicodedata` differs between
# Python releases, and all validators must accept the same documents.
_PRINTABLE = (
    r"^[^\x00-\x1f\x7f-\x9f\xad\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u180e\u200b-\u200f\u202a-\u202e"
    r"\u2060-\u206f\ud800-\uf8ff\ufdd0-\ufdef\ufeff\ufff0-\ufffb\ufffe\uffff\U000110bd\U000110cd\U00013430-\U0001343f"
    r"\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e00ff\U000e01f0-\U0010ffff]*\Z"
)
Printable = Annotated[str, Meta(pattern=_PRINTABLE)]
"""A string of one line without control characters, so that it can neither steer a terminal nor reorder other text."""


class Document(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base class of immutable, validated records, such as those that other parties send as JSON.

    The annotations and `_validate` are enforced however a document is made: decoded, constructed or changed with
    `replace`.
    """

    def __post_init__(self) -> None:
        # msgspec's constructors check nothing. Converting also turns 16 into 16.0, so equal documents hash equally.
        with _naming_the_field(type(self)):
            converted = _convert_leniently(structs.asdict(self), _fields_only(type(self)))
        for name, value in structs.asdict(converted).items():
            structs.force_setattr(self, name, value)
        try:
            self._validate()
        except ValueError as error:
            raise ValidationError(str(error)) from error

    def _validate(self) -> None:
        """Raise ValueError if the document breaks a rule that annotations cannot express."""

    @classmethod
    def from_json(cls, data: bytes) -> Self:
        """Decode untrusted JSON, in which every value must have its exact type."""
        with _naming_the_field(cls):
            return msgspec.json.decode(data, type=cls)

    @classmethod
    def from_decoded(cls, document: object) -> Self:
        """Validate untrusted dicts and lists, such as decoded DAG-CBOR, as a document.

        Every value must have its exact type.
        """
        with _naming_the_field(cls):
            return msgspec.convert(document, cls, builtin_types=(bytes,))

    @classmethod
    def from_dict(cls, fields: Mapping[str, object]) -> Self:
        """Build a document from the user's own values. Sections may be dicts, and 1e6 or "5" may stand for integers."""
        with _naming_the_field(cls):
            return _convert_leniently(fields, cls)

    def replace(self, **changes: object) -> Self:
        """Return a copy of the document with some fields changed. The copy is validated like any other document."""
        return structs.replace(self, **changes)

    def to_dict(self) -> dict[str, Any]:
        """Return the document as plain dicts, lists and scalars, under the field names that its encoding uses."""
        fields: dict[str, Any] = msgspec.to_builtins(self, builtin_types=(bytes,))
        return fields

    def to_json(self) -> bytes:
        """Return JSON without whitespace, with the fields in the order of their declaration."""
        return msgspec.json.encode(self)

    def canonical_bytes(self) -> bytes:
        """Return the document's canonical encoding, for hashing: ASCII JSON with sorted keys and no whitespace."""
        # Not msgspec's encoder, which spells floats differently (1e-8 for 1e-08) and so would change every hash.
        return json.dumps(self.to_dict(), sort_keys=True, separators=(",", ":")).encode()


def count_json_values(data: bytes) -> int:
    """Return an upper bound on the number of values in JSON text, so that a costly document can be refused unparsed.

    Parsing many values is costly because the parser blocks all other threads, and because each value takes many times
    more memory than its text. The bound counts commas and opening brackets, including those inside strings.
    """
    return sum(data.count(separator) for separator in (b",", b"[", b"{"))


@functools.cache
def _fields_only(kind: type[Document]) -> type[msgspec.Struct]:
    """Return a struct with the same fields and no `__post_init__`, which would recurse."""
    return msgspec.defstruct(kind.__name__, [(field.name, field.type) for field in structs.fields(kind)])


def _convert_leniently[T](fields: Mapping[str, object], kind: type[T]) -> T:
    try:
        return msgspec.convert(fields, kind, strict=False, builtin_types=(bytes,))
    except ValidationError:  # only now, because looking for NumPy's scalars takes longer than converting
        return msgspec.convert(_with_plain_numbers(fields), kind, strict=False, builtin_types=(bytes,))


def _with_plain_numbers(value: object) -> object:
    """Replace NumPy's scalars, which msgspec refuses, with Python's."""
    if type(value) in (str, bool, int, float):
        return value
    if isinstance(value, Mapping):
        return {key: _with_plain_numbers(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_with_plain_numbers(each) for each in value]
    if isinstance(value, numbers.Integral):
        return int(value)
    if isinstance(value, numbers.Real):
        return float(value)
    return value


@contextmanager
def _naming_the_field(kind: type[Document]) -> Iterator[None]:
    """Turn every failure to decode into a ValidationError whose message starts with the field."""
    try:
        yield
    except RecursionError:
        raise ValidationError("it is nested too deeply") from None
    except ValueError as error:  # also malformed JSON or UTF-8
        raise ValidationError(_explain(str(error), kind)) from None


def _explain(message: str, kind: type[Document]) -> str:
    """Reword a message of msgspec, such as "Object contains unknown field `rate` - at `$.optimizer`"."""
    problem, _, location = message.partition(" - at `$")
    path = re.sub(r"\[(\d+)\]", r".\1", location).strip(".`")
    if named := re.fullmatch(r"Object (contains unknown|missing required) field `(.*)`", problem, re.DOTALL):
        name = named[2][:100]
        problem = "unknown field" if named[1] == "contains unknown" else "missing field"
        near = difflib.get_close_matches(name, kind.__struct_encode_fields__, n=1)
        if problem == "unknown field" and near and not path:
            problem += f"; did you mean {near[0]}?"
        path = f"{path}.{name}" if path else name
    elif repr(_PRINTABLE) in problem:
        problem = "expected one line without control characters"
    problem = re.sub("^Expected", "expected", problem)
    return f"{path}: {problem}" if path else problem
