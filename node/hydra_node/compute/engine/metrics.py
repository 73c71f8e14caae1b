"""Training metrics in JSON Lines format."""

import contextlib
import json
import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from hydra_node.compute.engine.workload import StepReport

_log = logging.getLogger(__name__)


def step_metrics(report: StepReport) -> dict[str, Any]:
    """Return a step report as JSON values. `samples_per_s` is swarm-wide."""
    return {
        "step": report.step,
        "loss": None if report.loss is None else round(report.loss, 5),
        "share": report.shares.get(report.me, 0),
        "shares": report.shares,
        "seconds": round(report.seconds, 4),
        "compute": report.timing and {name: round(value, 4) for name, value in report.timing._asdict().items()},
        "peers": len(report.shares),
        "contributors": len(report.contributors),
        "samples": report.samples,
        "credited": report.credited,
        "samples_per_s": round(report.samples / max(report.seconds, 1e-6), 1),
        "digest": report.digest.hex(),
    }


class Metrics:
    """Appends to `metrics.jsonl` in `folder`. A write error disables metrics, not training."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._file = (folder / "metrics.jsonl").open("a", encoding="utf-8")
        self._disabled = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            self._file.close()

    def write(self, values: Mapping[str, Any]) -> None:
        """Log the metrics of `values["step"]`."""
        if self._disabled:
            return
        try:
            self._file.write(json.dumps({"time": round(time.time(), 3), **values}) + "\n")
            self._file.flush()
        except OSError as error:
            _log.warning("metrics are disabled until the next restart: %s", error)
            self._disabled = True
