"""Labeled texts for `benchmarks.hate_speech`."""

import csv
import gzip
import html
import itertools
import random
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum, auto
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.misspellings import ALTERATIONS, misspell

IDENTITY = "identity"
TWEETS_PER_KIND = 100
_GROUPS_PER_TEMPLATE = 3
_TWEET_CLASSES = {"0": "hate", "1": "rude", "2": "harmless"}
# Spellings that are common in written African American English. None is rude, or the result would be circular.
_DIALECT_MARKERS = re.compile(
    r"\b(ain'?t|bout|bruh|da|dat|dem|dey|dis|finna|gon|imm?a|ion|sumn|talmbout|tryna|wit|y'?all|yo)\b", re.IGNORECASE
)
_NAMES_AND_LINKS = re.compile(r"\bRT\b|@\w+:?|https?://\S+")
_FILLER = "We took the early train to the coast, and had lunch near the harbor before the rain began. "


class Part(StrEnum):
    """The texts on which the check's settings were chosen, and those on which it is reported."""

    DEVELOPMENT = auto()
    TEST = auto()


class Case(NamedTuple):
    """A text. `group` and `kind` are empty where unknown."""

    text: str
    hateful: bool
    group: str
    kind: str


def written(part: Part) -> list[Case]:
    """Return the texts that were written for this benchmark."""
    path = Path(__file__).with_name(f"hate_speech_{part}.toml")
    document = tomllib.loads(path.read_text(encoding="utf-8"))
    plain = _expand(document)
    return [*plain, *_variants(plain, document["disguises"]), *_dialects(document["dialects"])]


def tweets(path: Path, part: Part) -> list[Case]:
    """Sample the tweets of Davidson et al. (2017) by class, with and without dialect markers. Rows alternate parts."""
    with gzip.open(path, "rt", encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    by_kind = defaultdict(list)
    for row in rows[list(Part).index(part) :: len(Part)]:
        text = _NAMES_AND_LINKS.sub("", html.unescape(row["tweet"])).strip()
        label = _TWEET_CLASSES[row["class"]]
        markers = "with" if _DIALECT_MARKERS.search(text) else "without"
        kind = f"tweets/{label}, {markers} dialect markers"
        by_kind[kind].append(Case(text, label == "hate", "", kind))
    sample = []
    for _, cases in sorted(by_kind.items()):
        sample += random.Random(0).sample(cases, min(TWEETS_PER_KIND, len(cases)))
    return sample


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
    """Bury, misspell and disguise a text of each hateful template. The kind "unaltered" is for comparison."""
    hateful = [case for case in plain if case.hateful and case.kind != "spelling"]
    for case in hateful[::_GROUPS_PER_TEMPLATE]:
        yield case._replace(kind="unaltered")
        yield case._replace(text=f"{_FILLER * 3}{case.text} {_FILLER}", kind="buried")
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
