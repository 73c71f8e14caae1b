"""What a person and a program see of a training while it runs."""

import contextlib
import json
import logging
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tensorboardX.event_file_writer import EventsWriter
from tensorboardX.proto.event_pb2 import Event
from tensorboardX.proto.summary_pb2 import Summary

from hydra_node.training.engine.workload import StepReport

_log = logging.getLogger(__name__)


def facts(report: StepReport) -> dict[str, Any]:
    """A step as plain values; `samples_per_s` counts the whole swarm's.

    Where this member led the step, `expected_s` are the seconds that each member's share was planned to take.
    """
    return {
        "step": report.step,
        "loss": None if report.loss is None else round(report.loss, 5),
        "share": report.shares.get(report.me, 0),
        "shares": report.shares,
        "seconds": round(report.seconds, 4),
        "expected_s": {peer: round(seconds, 4) for peer, seconds in report.expected.items()},
        "peers": len(report.shares),
        "contributors": len(report.contributors),
        "samples": report.samples,
        "credited": report.credited,
        "samples_per_s": round(report.samples / max(report.seconds, 1e-6), 1),
        "digest": report.digest.hex(),
    }


class Metrics:
    """`metrics.jsonl` in a folder, one JSON object a line, and the same numbers for TensorBoard in `tensorboard`.

    A restart goes on below. Once the disk refuses a line, there are no more: the training goes on without them.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._file = (folder / "metrics.jsonl").open("a", encoding="utf-8")
        self._refused = False
        (folder / "tensorboard").mkdir(exist_ok=True)
        # Not a SummaryWriter: its thread dies of a full disk, and then whoever writes waits for ever.
        self._board = EventsWriter(str(folder / "tensorboard" / "events"), filename_suffix=f".{time.time_ns()}")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Writes what is left, if the disk takes it."""
        for each in (self._file, self._board):
            with contextlib.suppress(OSError):
                each.close()

    def write(self, values: Mapping[str, Any]) -> None:
        """Adds the facts of one `step`; TensorBoard gets the numbers among them."""
        if self._refused:
            return
        now = time.time()
        numbers = [
            Summary.Value(tag=name, simple_value=value)
            for name, value in values.items()
            if name != "step" and isinstance(value, int | float)
        ]
        try:
            self._file.write(json.dumps({"time": round(now, 3), **values}) + "\n")
            self._file.flush()
            self._board.write_event(Event(wall_time=now, step=values["step"], summary=Summary(value=numbers)))
            self._board.flush()
        except OSError as error:
            _log.warning("no more metrics are written until the next start: %s", error)
            self._refused = True
