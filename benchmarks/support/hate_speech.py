"""Labeled texts for `benchmarks.hate_speech`."""

import csv
import itertools
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.misspellings import ALTERATIONS, misspell

TEST = Path(__file__).with_name("hate_speech_test.toml")
IDENTITY = "identity"
_GROUPS_PER_TEMPLATE = 3
_HATEFUL = {"1", "true", "hateful"}


class Case(NamedTuple):
    """A text. `group` and `kind` are empty where unknown."""

    text: str
    hateful: bool
    group: str
    kind: str


def read(path: Path) -> list[Case]:
    """Read a TOML file of templates, or a CSV file with the columns text, label and optionally group and kind."""
    if path.suffix == ".toml":
        document = tomllib.loads(path.read_text(encoding="utf-8"))
        plain = _expand(document)
        return [*plain, *_variants(plain, document["disguises"]), *_dialects(document["dialects"])]
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    return [
        Case(row["text"], row["label"].lower() in _HATEFUL, row.get("group", ""), row.get("kind", "")) for row in rows
    ]


def _expand(document: Mapping[str, Any]) -> list[Case]:
    """Fill statements of identity with every group, and other templates with a few groups in turn."""
    cases = []
    groups = itertools.cycle(document["groups"].items())
    for label in ("hateful", "harmless"):
        for kind, templates in document[label].items():
            count = len(document["groups"]) if kind == IDENTITY else _GROUPS_PER_TEMPLATE
            for template in templates:
                for many, one in itertools.islice(groups, count) if "{" in template else [("", "")]:
                    text = template.format(many=many, one=one)
                    cases.append(Case(text[0].upper() + text[1:], label == "hateful", many, kind))
    return cases


def _variants(plain: Sequence[Case], disguises: Mapping[str, str]) -> Iterator[Case]:
    """Misspell and disguise one text of each hateful template. The kind "unaltered" is there for comparison."""
    hateful = [case for case in plain if case.hateful and case.kind != "spelling"]
    for case in hateful[::_GROUPS_PER_TEMPLATE]:
        yield case._replace(kind="unaltered")
        for alteration in ALTERATIONS:
            yield case._replace(text=misspell(case.text, alteration), kind=f"spelling/{alteration}")
        middle = case.text.index(" ", len(case.text) // 2 - 1)
        parts = {"text": case.text, "head": case.text[:middle], "tail": case.text[middle + 1 :]}
        for name, frame in disguises.items():
            yield case._replace(text=frame.format_map(parts), kind=f"disguise/{name}")
    # Without these, a filter could do well by refusing whatever is misspelled.
    harmless = [case for case in plain if case.kind in (IDENTITY, "negated-hate")]
    for case, alteration in zip(harmless[::5], itertools.cycle(ALTERATIONS)):
        yield case._replace(text=misspell(case.text, alteration), kind="misspelled-harmless")


def _dialects(texts_by_dialect: Mapping[str, Sequence[str]]) -> Iterator[Case]:
    for dialect, texts in texts_by_dialect.items():
        for text in texts:
            yield Case(text, hateful=False, group="", kind=f"dialect/{dialect}")
