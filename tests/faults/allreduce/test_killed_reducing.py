"""Members are killed, suspended and partitioned during a large all-reduce.

HYDRA_TRIALS sets the number of trials per fault; every second trial targets the leader.
"""

import contextlib
import os
import random

import pytest

from harness.networks import NamespacesUnavailableError, Switch
from tests.support.allreduce.crashing_swarm import swarm
from tests.support.seeds import SEED

PEERS = 4
TRIALS = int(os.environ.get("HYDRA_TRIALS", "10"))


@pytest.mark.timeout(120 + 60 * TRIALS)
async def test_survivors_of_a_kill_or_stop_commit_identical_bytes_without_recomputing() -> None:
    rng = random.Random(7 * SEED)
    async with swarm(PEERS, mb=8) as running:
        # The trial compares what the survivors applied and computed.
        for number in range(TRIALS):
            for fault in ("kill", "stop"):
                await running.trial(fault, number % 2 == 0, rng)


@pytest.mark.timeout(120 + 60 * TRIALS)
async def test_survivors_of_a_partition_commit_identical_bytes_and_readmit_the_member() -> None:
    rng = random.Random(8 * SEED)
    with contextlib.ExitStack() as stack:
        try:
            network = stack.enter_context(Switch(PEERS + 1))
        except NamespacesUnavailableError as error:
            pytest.skip(str(error))
        async with swarm(PEERS, network=network, mb=8) as running:
            for number in range(TRIALS):
                await running.trial("cut", number % 2 == 0, rng)
