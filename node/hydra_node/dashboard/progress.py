"""Progress of local trainers, read from their metrics.jsonl files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from hydra_node.dashboard.nodes import NodeFolder

MAX_READ = 8 * 1024 * 1024
MAX_POINTS = 240


class Step(msgspec.Struct, frozen=True):
    """A trainer's metrics for one committed step. `shares` maps peers to local batch sizes."""

    step: int
    time: float = 0.0
    loss: float | None = None
    share: int = 0
    peers: int = 0
    contributors: int = 0
    samples: int = 0
    samples_per_s: float = 0.0
    accuracy: float | None = msgspec.field(default=None, name="validation_accuracy")
    shares: dict[str, int] = {}


@dataclass(frozen=True, slots=True)
class Progress:
    """A trainer's steps in one job, downsampled to at most MAX_POINTS and ending with the latest."""

    node: str
    job: int
    steps: tuple[Step, ...]


_decoder = msgspec.json.Decoder(Step)


class ProgressReader:
    """A reader that caches each metrics file until its size changes."""

    def __init__(self) -> None:
        self._cache: dict[Path, tuple[int, tuple[Step, ...]]] = {}

    def read(self, nodes: Sequence[NodeFolder]) -> list[Progress]:
        """Return the progress of every trainer among `nodes`."""
        found = []
        for node in nodes:
            for path in sorted(node.path.glob("training/job-*/metrics.jsonl")):
                number = path.parent.name.removeprefix("job-")
                if number.isascii() and number.isdecimal() and (steps := self._steps(path)):
                    found.append(Progress(node.name, int(number), steps))
        return found

    def _steps(self, path: Path) -> tuple[Step, ...]:
        try:
            size = path.stat().st_size
            known = self._cache.get(path)
            if known is not None and known[0] == size:
                return known[1]
            with path.open("rb") as file:
                file.seek(max(0, size - MAX_READ))
                lines = file.read(MAX_READ).split(b"\n")
        except OSError:
            return ()
        steps = downsample([step for line in lines if (step := _step(line)) is not None], MAX_POINTS)
        self._cache[path] = size, steps
        return steps


def downsample(steps: Sequence[Step], max_points: int) -> tuple[Step, ...]:
    """Return at most `max_points` evenly spaced steps, including the last."""
    stride = -(-len(steps) // max_points) or 1
    return tuple(reversed(steps[::-1][::stride]))


def _step(line: bytes) -> Step | None:
    """Parse a line, returning None if it is partially written or truncated."""
    try:
        return _decoder.decode(line)
    except (msgspec.DecodeError, RecursionError):
        return None
