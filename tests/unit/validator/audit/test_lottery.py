"""Neither a key, nor being first, nor joining again wins the lead."""

from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from hydra_node.chain.bindings.events import TrainerJoined
from hydra_node.chain.contracts.beacon import SeedUnavailableError
from hydra_node.protocol.jobs.registration import JoinedTrainers
from hydra_validator.audit.seating import Lottery
from tests.support.events import make_event


def enrolled(seed: int, **joined_at: int) -> JoinedTrainers:
    event = make_event(TrainerJoined, job_id=1, trainer="", peer_key=b"")
    joins = {
        wallet: msgspec.structs.replace(event, trainer=wallet, timestamp=time, block_hash=seed.to_bytes(32))
        for wallet, time in joined_at.items()
    }
    return JoinedTrainers(wallets={f"peer of {wallet}": wallet for wallet in joins}, first_joins=joins)


async def block_hash(event: TrainerJoined) -> bytes:
    return event.block_hash


async def test_every_trainer_is_as_likely_to_lead() -> None:
    lottery = Lottery()
    leaders = Counter[str]()
    for seed in range(400):
        enrollment = enrolled(seed, a=1, b=2, c=3, d=4)
        await lottery.draw(enrollment, block_hash)
        leaders[lottery.order(enrollment)[0]] += 1
    assert all(75 < leaders[wallet] < 125 for wallet in "abcd")


async def test_the_draw_waits_for_all_who_applied_in_time_and_for_nobody_else() -> None:
    lottery = Lottery()
    await lottery.draw(enrolled(0, hasty=1), block_hash)
    assert lottery.is_drawing(enrolled(0, hasty=1), closes_at=100, now=99)
    assert lottery.is_drawing(enrolled(0, hasty=1, punctual=100), closes_at=100, now=200)
    assert not lottery.is_drawing(enrolled(0, hasty=1, late=101), closes_at=100, now=200)
    assert lottery.order(enrolled(0, hasty=1, late=101)) == ["hasty"]


async def test_joining_again_behind_a_latecomer_does_not_prolong_the_draw() -> None:
    async def published_seed(event: TrainerJoined) -> bytes:
        if event.timestamp > 100:
            raise SeedUnavailableError("not published yet")
        return event.block_hash

    returned = enrolled(0, returning=1, late=400)
    absent = replace(returned, wallets={"peer of late": "late"})
    lottery = Lottery()
    with pytest.raises(SeedUnavailableError):
        await lottery.draw(absent, published_seed)
    assert not lottery.is_drawing(returned, closes_at=100, now=401)
