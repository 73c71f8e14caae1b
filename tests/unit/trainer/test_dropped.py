"""A trainer remembers the jobs that it has dropped."""

from pathlib import Path
from unittest.mock import MagicMock

from hydra_node.trainer.selection import DroppedJobs


def test_a_job_of_the_same_number_on_another_network_is_not_dropped(tmp_path: Path) -> None:
    def dropped_on(chain_id: int, escrow: str) -> DroppedJobs:
        client = MagicMock()
        client.deployment.chain_id = chain_id
        client.escrow.address = escrow
        return DroppedJobs(tmp_path, client)

    dropped_on(1337, "0xA").add(1, "it hangs")
    assert dropped_on(1337, "0xA").reason(1) == "it hangs"
    assert not dropped_on(1337, "0xB").reason(1)
    assert not dropped_on(1, "0xA").reason(1)
