"""Members of real swarms are killed, stopped and cut off in the middle of adding up large vectors.

HYDRA_TRIALS says how often each; every second time it is the leader.
"""

import contextlib
import os
import random

import pytest

from benchmarks.networks import NoNetworksError, Switch
from benchmarks.recovery import swarm

PEERS = 4
TRIALS = int(os.environ.get("HYDRA_TRIALS", "10"))


@pytest.mark.timeout(120 + 60 * TRIALS)
async def test_whoever_dies_or_stops_the_others_commit_the_same_bytes_and_compute_nothing_twice() -> None:
    rng = random.Random(7)
    async with swarm(PEERS, mb=8) as running:
        # the trial itself compares what the survivors applied and computed
        for number in range(TRIALS):
            for fault in ("kill", "stop"):
                await running.trial(fault, number % 2 == 0, rng)


@pytest.mark.timeout(120 + 60 * TRIALS)
async def test_whoever_is_cut_off_the_others_commit_the_same_bytes_and_let_it_in_again() -> None:
    rng = random.Random(8)
    with contextlib.ExitStack() as stack:
        try:
            network = stack.enter_context(Switch(PEERS + 1))
        except NoNetworksError as error:
            pytest.skip(str(error))
        async with swarm(PEERS, network=network, mb=8) as running:
            for number in range(TRIALS):
                await running.trial("cut", number % 2 == 0, rng)
