"""Canonical encoding, hashing and validation of training specs."""

import json
import re

import pytest

from hydra_node.compute.spec import InvalidSpecError, TrainingSpec, parse, parse_published
from tests.support.paths import ROOT
from tests.support.training.digits import digits_spec


@pytest.fixture
def fields() -> dict:
    return digits_spec("bafyexample", seed=1).to_dict()


def test_canonical_encoding_ignores_key_order_and_whitespace(fields: dict) -> None:
    spec = digits_spec("bafyexample", seed=1)
    shuffled = json.dumps(dict(reversed(fields.items())), indent=4).encode()
    assert parse(shuffled) == spec
    assert parse(shuffled).canonical_bytes() == spec.canonical_bytes()
    assert parse_published(spec.canonical_bytes(), spec.digest()) == spec


def test_seed_changes_the_digest() -> None:
    assert digits_spec("bafyexample", seed=1).digest() != digits_spec("bafyexample", seed=2).digest()


def test_rejects_hash_mismatch() -> None:
    spec = digits_spec("bafyexample", seed=1)
    with pytest.raises(InvalidSpecError, match="does not match the on-chain hash"):
        parse_published(spec.canonical_bytes(), digits_spec("bafyexample", seed=2).digest())


def test_rejects_non_canonical_encoding_with_matching_hash() -> None:
    import hashlib

    document = json.dumps(digits_spec("bafyexample", seed=1).to_dict(), indent=1).encode()
    with pytest.raises(InvalidSpecError, match="canonical"):
        parse_published(document, hashlib.sha256(document).digest())


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"global_batch": 0}, "global_batch"),
        ({"steps": -5}, "steps"),
        ({"seed": 2**64}, "seed"),
        ({"audit_rate": 1.5}, "audit_rate"),
        ({"audit_rate": float("nan")}, "audit_rate"),
        ({"shares": "luck"}, "shares"),
        ({"codec": "int3"}, "codec"),
        ({"codec": "bf16"}, "codec"),
        ({"arithmetic": 2}, "arithmetic"),
        ({"program": ""}, "program"),
        ({"parameters": 0}, "parameters"),
        ({"first_gradient": "abc"}, "first_gradient"),
        ({"provenance": {"description": "\x1b[2J"}}, "provenance.description"),
        ({"optimizer": {"name": "sgd", "lr": "fast"}}, "optimizer.lr"),
        ({"optimizer": {"name": "sgd", "lr": 0}}, "optimizer.lr"),
        ({"surprise": 1}, "surprise"),
        ({"segment_steps": 7}, "segment_steps"),
    ],
)
def test_invalid_field_is_reported_in_one_line(fields: dict, change: dict, named: str) -> None:
    with pytest.raises(InvalidSpecError, match=named) as caught:
        TrainingSpec.make(**(fields | change))
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("wrong", "right", "message"),
    [
        ("stepps", "steps", "stepps: unknown field; did you mean steps?"),
        ("min_trainer", "min_trainers", "min_trainer: unknown field; did you mean min_trainers?"),
        ("xyz", "steps", "xyz: unknown field"),
    ],
)
def test_misspelled_field_is_reported_before_missing_field(fields: dict, wrong: str, right: str, message: str) -> None:
    fields[wrong] = fields.pop(right)
    with pytest.raises(InvalidSpecError) as caught:
        parse(json.dumps(fields).encode())
    assert message in str(caught.value)


@pytest.mark.parametrize("document", [b"", b"{", b"[]", b"\xff\xfe", b"{" * 70_000])
def test_rejects_malformed_document(document: bytes) -> None:
    with pytest.raises(InvalidSpecError):
        parse(document)


def test_spec_is_immutable() -> None:
    spec: TrainingSpec = digits_spec("bafyexample", seed=1)
    with pytest.raises(AttributeError, match="immutable"):
        spec.steps = 3  # type: ignore[misc]  # the point of the test


def test_documented_example_is_valid() -> None:
    page = ROOT / "docs/reference/training.md"
    (example,) = re.findall(r"```json\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
    assert parse(example.encode()).steps == 300
