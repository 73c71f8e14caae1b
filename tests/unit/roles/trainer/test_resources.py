"""Trainer resources and outputs: memory, metrics and progress display."""

import json
from pathlib import Path
from typing import Any, cast

import pytest

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.metrics import Metrics
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.profiler import InsufficientMemoryError
from tests.support.systems import not_on_windows
from tests.support.training.digits import digits_samples
from tests.support.training.programs import digits_program

DATA = digits_samples(0, 200)


def test_a_job_beyond_the_memory_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    class Process:
        def memory_info(self) -> Any:
            return type("Memory", (), {"rss": 50_000_000})

    monkeypatch.setattr("psutil.Process", Process)
    program = digits_program()
    needed = 50_000_000 + profiler.state_bytes(program.spec) + profiler.working_bytes(program)
    assert profiler.measure(profiler.build_model_within_memory(program, "cpu", needed), DATA) > 0
    with pytest.raises(InsufficientMemoryError, match="memory_limit"):
        profiler.build_model_within_memory(program, "cpu", needed - 1)


def test_throughput_excludes_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = 0.0

    class Prepared:
        """A model that computes 1000 samples/s after a 10 s warm-up."""

        program = digits_program()
        _waits = 10.0

        def cpu_seconds(self) -> float:
            return clock

        def gradient(self, batch: Any) -> None:
            nonlocal clock
            clock += self._waits + len(batch) / 1000
            self._waits = 0.0

    monkeypatch.setattr("time.perf_counter", lambda: clock)
    assert profiler.measure(cast(FlatModel, Prepared()), DATA) == pytest.approx(1000)
    assert profiler.measure(cast(FlatModel, Prepared()), DATA, cpu_limit=0.2) == pytest.approx(200)


def test_metrics_are_json_lines(tmp_path: Path) -> None:
    for step in (0, 1):
        with Metrics(tmp_path) as metrics:
            metrics.write({"step": step, "loss": 0.5 - step / 4, "digest": "ab"})
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text(encoding="utf-8").splitlines()]
    assert [(line["step"], line["loss"]) for line in lines] == [(0, 0.5), (1, 0.25)]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this system has no disk that is always full")
@not_on_windows("symbolic links for ordinary users")
def test_full_disk_only_disables_metrics(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "metrics.jsonl").symlink_to("/dev/full")
    with Metrics(tmp_path) as metrics:
        for step in (0, 1):
            metrics.write({"step": step, "loss": 0.5})
    assert caplog.text.count("metrics are disabled") == 1
