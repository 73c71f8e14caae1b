"""Recognize the drafts that Hydra has written, so that none is trained on as if a person had written it.

A tier of drafts has `draft` in its name. A draft that fills a person's own tier of ELAN is repeated on a tier below,
where the person sees it, and counts as that person's once the two differ. Subtitles have no place for such a mark, so
their digests are listed in a hidden file beside them.
"""

import hashlib
from pathlib import Path

TIER = "draft"
ACCEPTED_TIER = f"accepted {TIER}"
MARKING_TYPE = "hydra-draft"
"""The type of the tiers in an ELAN file that repeat the drafts in their parents."""
_LIST_FILE = ".hydra-drafts"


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
