"""Member processes on real sockets converge to the same state."""

import asyncio
from pathlib import Path

from tests.support.allreduce.collective_swarm import assert_converged, swarm_in


async def test_four_members_end_with_the_same_state(tmp_path: Path) -> None:
    async with swarm_in(tmp_path) as swarm:
        members = [await swarm.start(f"m{index}", seconds=0.0) for index in range(4)]
        assert_converged(await asyncio.gather(*(member.until("done") for member in members)))
    steps = [event for member in members for event in member.events if event["event"] == "step"]
    assert not any(event["clipped"] for event in steps)
