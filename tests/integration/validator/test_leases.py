"""Running validators keep their weight, and take that of those who have left."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from hydra_node.chain.bindings.events import LeaseChanged, WeightChanged
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.projection import validator_weights
from hydra_node.chain.enums import Role
from hydra_node.p2p.tasks import in_background, race
from hydra_validator.committee import funds
from hydra_validator.committee.judge import Services
from hydra_validator.watch import ChainMonitor
from tests.support.chain.committee import skip_time
from tests.support.validator.validators import HYDRA, World, eventually, quiet, running_world

pytestmark = pytest.mark.slow
LEASE = 4000


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, lease_seconds=LEASE)


async def maintain(client: ChainClient) -> None:
    watch = ChainMonitor(client, quiet)
    await race(watch.run(), funds.maintain_weights(Services(watch, cast(Any, None), quiet)))


async def test_only_an_absent_validator_lapses_and_it_can_return(world: World) -> None:
    world.fund("running", "absent")
    running, absent = world.client("running"), world.client("absent")
    history = running.history

    for client in (running, absent):
        actions.stake(client, Role.VALIDATOR, HYDRA)
    skip_time(running, 100 * LEASE)  # as when a devnet is resumed
    absent.stakes.send("lapse", running.address)
    async with in_background(maintain(running)):
        await eventually(lambda: history.find(LeaseChanged, operator=absent.address, warned=True), "the warning")
        assert len(validator_weights(history)) == 2
        await asyncio.to_thread(skip_time, running, LEASE // 2)
        await eventually(lambda: absent.address not in validator_weights(history), "the lapse")
        async with in_background(maintain(absent)):
            await eventually(lambda: absent.address in validator_weights(history), "the return")
    assert not history.find(WeightChanged, operator=running.address, weight=0)
