"""The jobs that this machine has planned. Only their programs are run unasked, and only their files are trusted."""

from dataclasses import dataclass
from pathlib import Path

from hydra_node.models.preview import Preview
from hydra_node.roles.sponsor.jobs.private_records import load_record, record_file, save_record


@dataclass(frozen=True)
class OwnJob:
    """What only the plan of a job knew: its `baseline`, and the number of its `validation_samples`."""

    baseline: Preview | None
    validation_samples: int


def save_own_job(home: Path, spec_hash: bytes, own: OwnJob) -> None:
    """Remember that this machine has planned the job with this spec."""
    save_record(record_file(home, "own-jobs", spec_hash), own)


def load_own_job(home: Path, spec_hash: bytes) -> OwnJob | None:
    """Return what `save_own_job` has stored, or None for a job whose program this machine cannot vouch for."""
    return load_record(record_file(home, "own-jobs", spec_hash), OwnJob)
