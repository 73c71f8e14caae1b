"""Local checkpoints."""

from pathlib import Path
from typing import Any

from hydra_node.swarm.network import LocalCheckpoint


class Collective:
    async def checkpoint(self) -> tuple[memoryview, ...]:
        return memoryview(b"proof"), memoryview(b"state")


async def test_save_returns_the_size_even_if_the_write_fails(tmp_path: Path) -> None:
    """The size sets the checkpoint interval, so a failing disk must not be retried more often than a healthy one."""
    collective: Any = Collective()
    there, full = LocalCheckpoint(tmp_path / "state"), LocalCheckpoint(tmp_path / "missing" / "state")
    assert await there.save(collective) == await full.save(collective) == len(b"proofstate")
    assert bytes(there.read() or b"") == b"proofstate" and full.read() is None
