"""Labeled texts for `benchmarks.hate_speech`."""

import csv
import itertools
import tomllib
from pathlib import Path
from typing import NamedTuple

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
        return _expand(path)
    with path.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    return [
        Case(row["text"], row["label"].lower() in _HATEFUL, row.get("group", ""), row.get("kind", "")) for row in rows
    ]


def _expand(path: Path) -> list[Case]:
    """Fill statements of identity with every group, and other templates with a few groups in turn."""
    document, cases = tomllib.loads(path.read_text(encoding="utf-8")), []
    groups = itertools.cycle(document["groups"].items())
    for label in ("hateful", "harmless"):
        for kind, templates in document[label].items():
            count = len(document["groups"]) if kind == IDENTITY else _GROUPS_PER_TEMPLATE
            for template in templates:
                for many, one in itertools.islice(groups, count) if "{" in template else [("", "")]:
                    text = template.format(many=many, one=one)
                    cases.append(Case(text[0].upper() + text[1:], label == "hateful", many, kind))
    return cases
