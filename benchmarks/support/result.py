"""The result format shared by all benchmarks and read by `benchmarks.report`."""

import datetime
import importlib.metadata
import json
import os
import platform
import statistics
import time
from collections.abc import Iterable, Sequence
from enum import Enum
from pathlib import Path
from typing import Any

from blake3 import blake3

Row = dict[str, Any]
OTHERS = "Python interpreter with the third-party contenders (make bench installs them in .venv-others)"


class Mode(Enum):
    """Under which rules a benchmark runs Hydra. Figures of one mode say little about another."""

    PAID = "the rules of a paid job, whose trainers do not trust each other"
    UNPAID = "a swarm of trusted peers, without a roster or audits"
    LOCAL = "one component by itself, without a swarm or a chain"

    @property
    def label(self) -> str:
        return self.name.lower()

    def announce(self) -> None:
        """Print the mode, as the first line of a benchmark's output."""
        print(f"mode: {self.label} ({self.value})", flush=True)


def row(case: str, contender: str, metric: str, unit: str, values: Sequence[float]) -> Row:
    """Summarize one contender's measurements for one case."""
    figures = {"min": min(values), "median": statistics.median(values), "max": max(values), "n": len(values)}
    return {"case": case, "contender": contender, "metric": metric, "unit": unit, **figures}


def write(
    path: Path | None, bench: str, rows: Sequence[Row], packages: Iterable[str] = (), *, mode: Mode, **more: Any
) -> None:
    """Write the rows to `path`, if given, with the mode, date, machine details and versions of `packages`."""
    if path is None:
        return
    versions = {name: version(name) for name in ("hydra-node", *packages)}
    date = datetime.date.today().isoformat()
    header = {"bench": bench, "mode": mode.label, "date": date, "machine": machine(), "versions": versions}
    report = {**header, **more, "rows": rows}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(report, indent=1) + "\n", encoding="utf-8")


def version(package: str) -> str:
    """Return the installed version, or "absent"."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return "absent"


def machine() -> dict[str, Any]:
    """Describe the hardware and software that affect the results."""
    return {
        "system": f"{platform.system()} {platform.release().split('-')[0]}",
        "processor": platform.machine(),
        "cores": os.cpu_count(),
        "hashing": f"{hashing():.1f} GB/s",
        "python": platform.python_version(),
    }


def hashing() -> float:
    """Measure single-core BLAKE3 throughput in GB/s. It is a major cost and varies threefold between CPUs."""
    data, times = bytes(16 * 1024 * 1024), []
    for _ in range(5):
        started = time.perf_counter()
        blake3(data).digest()
        times.append(time.perf_counter() - started)
    return len(data) / min(times) / 1e9
