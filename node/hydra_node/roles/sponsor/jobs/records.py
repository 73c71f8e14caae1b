"""The baselines, test sets and results of a sponsor's jobs. All are private files, which no node serves."""

import hashlib
import logging
from pathlib import Path
from typing import TypeVar

import msgspec

from hydra_node.errors import HydraError
from hydra_node.evaluation.results import Assessment, Outcome, Validation
from hydra_node.system import filesystem

T = TypeVar("T")
_log = logging.getLogger(__name__)


def save_own_job(home: Path, spec_hash: bytes, validation: Validation) -> None:
    """Remember that this machine has planned the job with this spec, and what the plan has prepared for judging it."""
    save_record(_record_file(home, "own-jobs", spec_hash), validation)


def load_own_job(home: Path, spec_hash: bytes) -> Validation | None:
    """Return what `save_own_job` has stored, or None for a stranger's job, whose program is never run unasked."""
    return load_record(_record_file(home, "own-jobs", spec_hash), Validation)


def save_assessment(home: Path, checkpoint: str, assessment: Assessment) -> None:
    """Remember how the trained parameters with the CID `checkpoint` compare with their job's baseline."""
    save_record(_record_file(home, "assessments", checkpoint.encode()), assessment)


def load_assessment(home: Path, checkpoint: str) -> Assessment | None:
    """Return what `save_assessment` has stored, if anything."""
    return load_record(_record_file(home, "assessments", checkpoint.encode()), Assessment)


def save_outcome(home: Path, checkpoint: str, outcome: Outcome) -> None:
    """Remember the outcome of the trained parameters with the CID `checkpoint`, in place of any earlier one."""
    save_record(_record_file(home, "outcomes", checkpoint.encode()), outcome)


def load_outcome(home: Path, checkpoint: str) -> Outcome | None:
    """Return what `save_outcome` has stored, if anything."""
    return load_record(_record_file(home, "outcomes", checkpoint.encode()), Outcome)


def _record_file(home: Path, folder: str, key: bytes) -> Path:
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
