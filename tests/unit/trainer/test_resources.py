"""Trainer resources and outputs: memory, metrics and progress display."""

from typing import Any, cast

import pytest

from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.profiler import InsufficientMemoryError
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
    assert profiler.measure_throughput(profiler.build_model_within_memory(program, "cpu", needed), DATA) > 0
    with pytest.raises(InsufficientMemoryError, match="memory_limit"):
        profiler.build_model_within_memory(program, "cpu", needed - 1)


def test_throughput_excludes_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = 0.0

    class Prepared:
        """A model that computes 1000 samples/s after a 10 s warm-up."""

        program = digits_program()
        device = "cpu"
        _waits = 10.0

        def cpu_seconds(self) -> float:
            return clock

        def gradient(self, batch: Any) -> None:
            nonlocal clock
            clock += self._waits + len(batch) / 1000
            self._waits = 0.0

    monkeypatch.setattr("time.perf_counter", lambda: clock)
    assert profiler.measure_throughput(cast(FlatModel, Prepared()), DATA) == pytest.approx(1000)
    assert profiler.measure_throughput(cast(FlatModel, Prepared()), DATA, cpu_limit=0.2) == pytest.approx(200)
