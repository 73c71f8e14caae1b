"""Recognize the drafts that Hydra has written, so that none is trained on as if a person had written it.

A tier of drafts has `draft` in its name. Drafts that fill a person's own tier of ELAN are listed in the file's header,
and count as that person's once they are changed, or the tier is renamed. Subtitles have no place for such a mark, so
their digests are listed in a hidden file beside them.
"""

import hashlib
import json
from pathlib import Path

TIER = "draft"
PROPERTY = "hydra-drafts"
"""The name of the property in an ELAN file's header that lists a `mark` for each draft."""
_LIST_FILE = ".hydra-drafts"


def mark(tier: str, annotation: str, text: str) -> str:
    """Return a word that stands for a `text` in the annotation with this ID on a tier."""
    return _digest(json.dumps([tier, annotation, text]).encode())


def record_file(file: Path, content: bytes) -> None:
    """Note beside a `file` that the `content` which it is about to get is a draft."""
    with file.with_name(_LIST_FILE).open("a", encoding="ascii") as listed:
        listed.write(f"\n{_digest(content)}")


def is_draft_file(file: Path) -> bool:
    """Return whether a file is still as `record_file` has noted it."""
    listed = file.with_name(_LIST_FILE)
    return listed.is_file() and _digest(file.read_bytes()).encode() in listed.read_bytes().split()


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]
