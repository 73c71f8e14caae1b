"""The held-out metrics of the models that were measured on this machine.

They are advisory. No validator computes them, so neither a certificate nor any pay can wait for an evaluation.
"""

import hashlib
import json
from pathlib import Path

from hydra_node.system.filesystem import private_directory, write_private

Metrics = dict[str, dict[str, float]]
"""The `loss`, `samples` and any `accuracy` on the validation split, `before` and `after` training."""


def save(folder: Path, checkpoint: str, metrics: Metrics) -> None:
    """Remember the metrics of the trained parameters with the CID `checkpoint`, below `folder`."""
    file = _file_of(folder, checkpoint)
    private_directory(file.parent)
    write_private(file, json.dumps(metrics).encode())


def load(folder: Path, checkpoint: str) -> Metrics:
    """Return what `save` has stored, or nothing."""
    try:
        metrics: Metrics = json.loads(_file_of(folder, checkpoint).read_bytes())
    except FileNotFoundError:
        return {}
    return metrics


def _file_of(folder: Path, checkpoint: str) -> Path:
    # Validators name the checkpoint, so it could be any text.
    return folder / "evaluations" / hashlib.sha256(checkpoint.encode()).hexdigest()
