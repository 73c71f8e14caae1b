"""A queue of files through which a second `stake-and-train` hands its job to the running trainer."""

import json
from collections.abc import Container
from pathlib import Path

from hydra_node.chain.files import private_directory, write_private


def add_request(folder: Path, job_id: int, stake: int) -> None:
    """Queue a job (0 for the next open one) and the unallocated stake to reach for it, in wei."""
    write_private(private_directory(folder / "requests") / f"{job_id}.json", json.dumps([job_id, stake]).encode())


def take_request(folder: Path, postponed: Container[int]) -> tuple[int, int] | None:
    """Remove a request whose job is not `postponed` and return its job and stake, or None if there is none."""
    for file in sorted(folder.glob("requests/*.json")):
        job_id, stake = json.loads(file.read_bytes())
        if job_id not in postponed:
            file.unlink()
            return job_id, stake
    return None


def clear_requests(folder: Path) -> None:
    """Drop the requests to an earlier process, so that a new one stakes only what its user has confirmed."""
    for file in folder.glob("requests/*.json"):
        file.unlink()
