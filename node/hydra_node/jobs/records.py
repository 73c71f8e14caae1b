"""Keep the baselines and the evaluation results of a sponsor's jobs as private files in Hydra's home.

No node serves these files to peers.
"""

import hashlib
import logging
from pathlib import Path

import msgspec

from hydra_node.errors import HydraError
from hydra_node.evaluation.results import Assessment, Outcome, Validation
from hydra_node.system import filesystem

_log = logging.getLogger(__name__)


def save_own_job(home: Path, spec_hash: bytes, validation: Validation) -> None:
    """Record that this machine has planned the job with this spec, with the job's held-out rows and baseline."""
    save_record(_record_file(home, "own-jobs", spec_hash), validation)


def load_own_job(home: Path, spec_hash: bytes) -> Validation | None:
    """Return the held-out rows and the baseline of a job that this machine has planned, or None for anybody else's job.

    This is also the test of whether the job's model may be run here without asking.
    """
    return load_record(_record_file(home, "own-jobs", spec_hash), Validation)


def save_assessment(home: Path, checkpoint: str, assessment: Assessment) -> None:
    """Cache the comparison of the trained weights with the CID `checkpoint` with their job's baseline."""
    save_record(_record_file(home, "assessments", checkpoint.encode()), assessment)


def load_assessment(home: Path, checkpoint: str) -> Assessment | None:
    """Return the cached comparison of the trained weights with the CID `checkpoint` with their baseline, or None."""
    return load_record(_record_file(home, "assessments", checkpoint.encode()), Assessment)


def forget_examples(home: Path, checkpoint: str) -> None:
    """Delete the held-out texts that the cached comparison of the weights with the CID `checkpoint` quotes."""
    assessment = load_assessment(home, checkpoint)
    if assessment and assessment.examples:
        save_assessment(home, checkpoint, msgspec.structs.replace(assessment, examples=[]))


def save_outcome(home: Path, checkpoint: str, outcome: Outcome) -> None:
    """Save the results on a test set of the trained weights with the CID `checkpoint`, in place of any earlier ones."""
    save_record(_record_file(home, "outcomes", checkpoint.encode()), outcome)


def load_outcome(home: Path, checkpoint: str) -> Outcome | None:
    """Return the latest saved results on a test set of the trained weights with the CID `checkpoint`, or None."""
    return load_record(_record_file(home, "outcomes", checkpoint.encode()), Outcome)


def _record_file(home: Path, folder: str, key: bytes) -> Path:
    """Return the file in which the record with this `key` belongs."""
    # Validators name the checkpoint, so it could be any text.
    return home / folder / f"{hashlib.sha256(key).hexdigest()}.json"


def save_record(file: Path, record: object) -> None:
    """Write `record` to `file` as JSON, atomically and readable only by this user. A missing folder is created."""
    filesystem.private_directory(file.parent)
    filesystem.write_private(file, msgspec.json.encode(record))


def load_record[T](file: Path, kind: type[T]) -> T | None:
    """Read a JSON file from `save_record` as a value of type `kind`. Return None if it is missing or damaged."""
    try:
        return msgspec.json.decode(filesystem.read_shared(file), type=kind)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, HydraError, RecursionError) as error:
        # An export must not fail because of an evaluation.
        _log.warning("ignoring %s: %s", file, error)
        return None
