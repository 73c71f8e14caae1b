"""Compare the names of columns, which each tool spells in its own way."""

import re
from functools import lru_cache

from hydra_node.datasets import unicode

_MAX_CHARACTERS = 300
_WORD_JOINT = re.compile(r"[\s_./:?()\[\]-]+|(?<=[a-z])(?=[A-Z])")


@lru_cache(16_384)
def normalize(heading: str) -> str:
    """Return a column's name in snake case: "StartDate", "Start date" and "_start-date" all become "start_date"."""
    composed = unicode.normalize("NFC", heading[:_MAX_CHARACTERS], portable=False)
    return _WORD_JOINT.sub("_", composed).strip("_").lower()


def matches(pattern: str, heading: str) -> bool:
    """Return whether a regular expression matches the whole of a column's name, converted to snake case."""
    return re.fullmatch(pattern, normalize(heading)) is not None
