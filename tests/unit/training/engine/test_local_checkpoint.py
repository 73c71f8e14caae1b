"""The state on a trainer's disk."""

from pathlib import Path
from typing import Any

from hydra_node.training.engine.local_checkpoint import LocalCheckpoint


class Collective:
    async def kept(self) -> tuple[memoryview, ...]:
        return memoryview(b"proof"), memoryview(b"state")


async def test_a_disk_that_takes_no_state_is_not_tried_more_often_than_one_that_does(tmp_path: Path) -> None:
    """`save` tells how large the state is, by which the next one is put off."""
    collective: Any = Collective()
    there, full = LocalCheckpoint(tmp_path / "state"), LocalCheckpoint(tmp_path / "missing" / "state")
    assert await there.save(collective) == await full.save(collective) == len(b"proofstate")
    assert bytes(there.read() or b"") == b"proofstate" and full.read() is None
