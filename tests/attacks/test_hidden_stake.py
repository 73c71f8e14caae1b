"""Eve keeps her stake from counting until a newcomer has read who controls the network."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.verification import trusted_parties
from hydra_node.chain.enums import Role
from tests.support.validator.validators import HYDRA, World, running_world

pytestmark = pytest.mark.slow


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path, block_time=0, maturity_seconds=10, unbond_seconds=10)


def test_stake_without_a_vote_is_shown_until_it_is_withdrawn(world: World) -> None:
    world.fund("ann", "bob", "eve")
    ann, bob, eve = map(world.client, ("ann", "bob", "eve"))

    def wait() -> None:
        world.rpc.request("evm_increaseTime", 20)
        world.rpc.request("evm_mine")

    def deposit(validator: ChainClient, tokens: int) -> None:
        validator.token.approve(validator.stakes.address, tokens * HYDRA)
        validator.stakes.stake(Role.VALIDATOR, tokens * HYDRA)
        wait()

    deposit(eve, 800)
    assert "the largest of 1 could have 100%" in trusted_parties(ann)[0]
    for honest in (ann, bob):
        deposit(honest, 100)
        honest.stakes.mature(honest.address)
    assert "the largest of 3 could have 80%; 80% of all stake has no vote now" in trusted_parties(ann)[0]
    eve.stakes.request_withdraw(Role.VALIDATOR, 800 * HYDRA)
    assert "could have 80%" in trusted_parties(ann)[0]
    wait()
    eve.stakes.withdraw(Role.VALIDATOR)
    assert "the largest of 2 has 50%" in trusted_parties(ann)[0]
