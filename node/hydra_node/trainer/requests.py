"""A queue of files through which a second `stake-and-train` hands its job to the running trainer."""

import json
from pathlib import Path

from hydra_node.chain.files import private_directory, write_private


def add_request(folder: Path, job_id: int, stake: int) -> None:
    """Queue a job (0 for the next open one) and the unallocated stake to reach for it, in wei."""
    write_private(private_directory(folder / "requests") / f"{job_id}.json", json.dumps([job_id, stake]).encode())


def take_request(folder: Path) -> tuple[int, int] | None:
    """Remove a request and return its job and stake, or None if there is none."""
    for file in sorted(folder.glob("requests/*.json")):
        job_id, stake = json.loads(file.read_bytes())
        file.unlink()
        return job_id, stake
    return None
