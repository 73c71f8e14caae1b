"""Training metrics in JSON Lines and TensorBoard formats."""

import contextlib
import json
import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

from tensorboardX.event_file_writer import EventsWriter
from tensorboardX.proto.event_pb2 import Event
from tensorboardX.proto.summary_pb2 import Summary

from hydra_node.training.engine.workload import StepReport

_log = logging.getLogger(__name__)


def step_metrics(report: StepReport) -> dict[str, Any]:
    """Return a step report as JSON values. `samples_per_s` is swarm-wide; only the leader has `expected_s`."""
    return {
        "step": report.step,
        "loss": None if report.loss is None else round(report.loss, 5),
        "share": report.shares.get(report.me, 0),
        "shares": report.shares,
        "seconds": round(report.seconds, 4),
        "compute": report.timing and {name: round(value, 4) for name, value in report.timing._asdict().items()},
        "expected_s": {peer: round(seconds, 4) for peer, seconds in report.expected.items()},
        "peers": len(report.shares),
        "contributors": len(report.contributors),
        "samples": report.samples,
        "credited": report.credited,
        "samples_per_s": round(report.samples / max(report.seconds, 1e-6), 1),
        "digest": report.digest.hex(),
    }


class Metrics:
    """Appends to `metrics.jsonl` and `tensorboard/` in `folder`. A write error disables metrics, not training."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._file = (folder / "metrics.jsonl").open("a", encoding="utf-8")
        self._disabled = False
        (folder / "tensorboard").mkdir(exist_ok=True)
        # SummaryWriter's thread dies on a full disk, after which writes block forever.
        self._tensorboard = EventsWriter(str(folder / "tensorboard" / "events"), filename_suffix=f".{time.time_ns()}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for each in (self._file, self._tensorboard):
            with contextlib.suppress(OSError):
                each.close()

    def write(self, values: Mapping[str, Any]) -> None:
        """Log the metrics of `values["step"]`. TensorBoard receives only the scalars."""
        if self._disabled:
            return
        now = time.time()
        scalars = [
            Summary.Value(tag=name, simple_value=value)
            for name, value in values.items()
            if name != "step" and isinstance(value, int | float)
        ]
        try:
            self._file.write(json.dumps({"time": round(now, 3), **values}) + "\n")
            self._file.flush()
            self._tensorboard.write_event(Event(wall_time=now, step=values["step"], summary=Summary(value=scalars)))
            self._tensorboard.flush()
        except OSError as error:
            _log.warning("metrics are disabled until the next restart: %s", error)
            self._disabled = True
