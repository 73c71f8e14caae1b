"""Where a sponsor keeps the checkpoints of a job."""

from pathlib import Path
from unittest.mock import MagicMock

from hydra_node.chain.bindings.events import JobOpened
from hydra_node.runner.checkpoints import KeptCheckpoints
from tests.support.events import FakeHistory, make_event


def test_a_number_that_a_restored_host_gives_out_again_has_no_checkpoints(tmp_path: Path) -> None:
    client = MagicMock()
    client.rpc.host_key = bytes(32)

    def folder(block_hash: bytes) -> Path:
        client.history = FakeHistory(make_event(JobOpened, job_id=2, block_hash=block_hash))
        return KeptCheckpoints.of_job(tmp_path, client, 2).folder

    assert folder(b"a" * 32) == folder(b"a" * 32) != folder(b"b" * 32)
