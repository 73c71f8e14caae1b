"""Keep the options with which a job was requested, so that a host can later open a job like it on other data.

A job's spec is not enough for that, since it lacks such choices as the named trainers and the rank of the adapters.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.records import load_record, save_record
from hydra_node.jobs.request import JobRequest
from hydra_node.models.recipe import MODEL_KEYWORDS
from hydra_node.system.options import options_of

_FILE = "request.json"
_ABOUT_THE_DATA = ("data", "columns", "license_name", "test", "group_by")


def save_request(run: RunFolder, request: JobRequest) -> None:
    """Save a job's request in the job's folder, without its data. Nothing is saved for a sponsor's own module."""
    if not isinstance(request.model, str | Path):
        return
    folder = Path(request.model).expanduser()
    if str(request.model) not in MODEL_KEYWORDS and folder.exists():
        request = replace(request, model=folder.resolve())  # the reader has another working directory
    fields = {name: getattr(request, name) for name in options_of(JobRequest) if name not in _ABOUT_THE_DATA}
    save_record(run.checkpoints.folder / _FILE, msgspec.to_builtins(fields, enc_hook=_plain))


def load_request(run: RunFolder, data: str) -> JobRequest | None:
    """Return the request that is saved in a job's folder, for the dataset with the CID `data`, or None if none is.

    Raises:
        InvalidOptionError: This release does not accept a saved value.
    """
    saved = load_record(run.checkpoints.folder / _FILE, dict[str, Any])
    return None if saved is None else _build(JobRequest, saved | {"data": data})


def _build[T](kind: type[T], saved: Mapping[str, Any]) -> T:
    """Create an `Options` object from JSON values. Those of options that this release lacks are left out."""
    options = (each for each in options_of(kind).values() if each.name in saved)
    return kind(**{o.name: _build(o.kind, saved[o.name]) if o.is_section else saved[o.name] for o in options})


def _plain(value: object) -> object:
    """Convert what JSON cannot hold: a path, or a mapping that is no dictionary."""
    return dict(value) if isinstance(value, Mapping) else str(value)
