"""Documents are valid however they were made, and their errors name the field."""

from typing import Annotated

import numpy as np
import pytest
from msgspec import Meta, ValidationError

from hydra_node.system.sandbox import wire
from hydra_node.system.schema import Document, Printable


class Part(Document, frozen=True, kw_only=True):
    rate: Annotated[float, Meta(gt=0, le=10)] = 1e-8
    title: Printable = ""


class Whole(Document, frozen=True, kw_only=True):
    steps: Annotated[int, Meta(ge=1)]
    parts: tuple[Part, ...] = ()

    def _validate(self) -> None:
        if len(self.parts) > self.steps:
            raise ValueError("more parts than steps")


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (b'{"steps": true}', "steps: expected `int`, got `bool`"),
        (b'{"steps": "1"}', "steps: expected `int`, got `str`"),
        (b'{"step": 1}', "step: unknown field; did you mean steps?"),
        (b"{}", "steps: missing field"),
        (b'{"steps": 1, "parts": [{"steps": 1}]}', "parts.0.steps: unknown field"),
        (b'{"steps": 1, "parts": [{"rate": 0}]}', "parts.0.rate: expected `float` > 0.0"),
        (b'{"steps": 1, "parts": [{}, {}]}', "more parts than steps"),
    ],
)
def test_an_error_names_the_field(document: bytes, message: str) -> None:
    with pytest.raises(ValidationError) as caught:
        Whole.from_json(document)
    assert str(caught.value) == message


@pytest.mark.parametrize("rate", [0, float("nan"), float("inf"), True])
def test_constructing_and_replacing_validate(rate: float) -> None:
    with pytest.raises(ValidationError, match=r"^rate: "):
        Part(rate=rate)
    with pytest.raises(ValidationError, match=r"^rate: "):
        Part().replace(rate=rate)


@pytest.mark.parametrize("title", ["line\n", "\x1b[2J", "\u202eright to left", "\ud800", "\U000e0041"])
def test_printable_text_has_no_control_characters(title: str) -> None:
    with pytest.raises(ValidationError, match="title: expected one line without control characters"):
        Part(title=title)


def test_equal_documents_have_the_same_bytes() -> None:
    whole = Whole(steps=np.int64(2), parts=[Part(rate=2, title="\xe9"), {}])
    expected = b'{"parts":[{"rate":2.0,"title":"\\u00e9"},{"rate":1e-08,"title":""}],"steps":2}'
    assert whole.canonical_bytes() == expected
    assert Whole.from_json(expected) == whole


def test_an_integer_beyond_64_bits_reaches_a_sandbox() -> None:
    sent = (Whole(steps=10**30), b"payload")
    assert wire.decode(wire.encode(sent), tuple[Whole, bytes]) == sent
