"""Local checkpoints."""

import tracemalloc
from pathlib import Path
from typing import Any

from hydra_node.training.engine.local_checkpoint import LocalCheckpoint
from hydra_node.training.engine.workload import TrainingWorkload
from tests.support.training.digits import digits_samples
from tests.support.training.programs import digits_program


class Collective:
    async def checkpoint(self) -> tuple[memoryview, ...]:
        return memoryview(b"proof"), memoryview(b"state")

    def pack_checkpoint(self, step: int, *state: memoryview) -> tuple[memoryview, ...] | None:
        return (memoryview(b"proof"), *state) if step == 0 else None


async def test_save_returns_the_size_even_if_the_write_fails(tmp_path: Path) -> None:
    """The size sets the checkpoint interval, so a failing disk must not be retried more often than a healthy one."""
    collective: Any = Collective()
    there, full = LocalCheckpoint(tmp_path / "state"), LocalCheckpoint(tmp_path / "missing" / "state")
    assert await there.save(collective) == await full.save(collective) == len(b"proofstate")
    assert bytes(there.read() or b"") == b"proofstate" and full.read() is None


async def test_state_is_saved_without_a_copy_and_only_with_a_proof(tmp_path: Path) -> None:
    workload = TrainingWorkload(digits_program(hidden=(16384,)), digits_samples(0, 4), "me")
    checkpoint = LocalCheckpoint(tmp_path / "state")
    collective: Any = Collective()
    expected = b"proof" + workload.training.to_bytes()
    tracemalloc.start()
    await checkpoint.save_in_place(collective, workload)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < len(expected) / 10
    workload.training.step = 1
    await checkpoint.save_in_place(collective, workload)
    assert bytes(checkpoint.read() or b"") == expected
