"""Small JSON files in Hydra's home, in which a sponsor's machine remembers what is not on chain."""

import hashlib
import logging
from pathlib import Path
from typing import TypeVar

import msgspec

from hydra_node.errors import HydraError
from hydra_node.system import filesystem

T = TypeVar("T")
_log = logging.getLogger(__name__)


def record_file(home: Path, folder: str, key: bytes) -> Path:
    """Return the file in which the record with this `key` belongs."""
    # Validators name the checkpoint, so it could be any text.
    return home / folder / f"{hashlib.sha256(key).hexdigest()}.json"


def save_record(file: Path, record: object) -> None:
    """Write a value atomically, as private JSON."""
    filesystem.private_directory(file.parent)
    filesystem.write_private(file, msgspec.json.encode(record))


def load_record(file: Path, kind: type[T]) -> T | None:
    """Read what `save_record` has written, or None if the file is missing or damaged."""
    try:
        return msgspec.json.decode(filesystem.read_shared(file), type=kind)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, HydraError, RecursionError) as error:
        # An export must not fail because of an evaluation.
        _log.warning("ignoring %s: %s", file, error)
        return None
