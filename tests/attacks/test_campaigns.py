"""Attacks on the availability and confidentiality of campaign data, against validator processes."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from hydra_node.chain.bindings.events import Committed, RoundSettled, VoteOpened
from hydra_node.chain.contracts import actions
from hydra_node.chain.contracts.lifecycle import JobEndedError
from hydra_node.chain.enums import Review, Role
from hydra_node.events import Scored
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dht.service import Dht
from hydra_node.p2p.errors import PeerBusyError
from hydra_node.p2p.host import Host
from hydra_node.protocol.claims import claim_everything
from hydra_node.protocol.jobs.peer_discovery import discover_peers
from tests.support.chain.committee import skip_time
from tests.support.p2p.peers import peer as start_peer
from tests.support.validator.campaigns import open_campaign
from tests.support.validator.validators import (
    HYDRA,
    OFFER,
    TERMS,
    WINDOW,
    ValidatorProcess,
    World,
    running_world,
)

pytestmark = pytest.mark.slow
Outcome = Callable[..., None]
APPEALS = pytest.mark.parametrize("world", [WINDOW], indirect=True)


@pytest.fixture
def world(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[World]:
    yield from running_world(tmp_path, appeal_seconds=getattr(request, "param", 0), grace_seconds=WINDOW)


def profit(world: World, *names: str) -> int:
    """Return the change of these accounts' tokens and stake since they were funded, once they have collected."""
    total = 0
    for client in map(world.client, names):
        actions.collect(client)
        total += client.token.balance_of(client.address) + client.stakes.stake_of(Role.VALIDATOR, client.address)
    return total - len(names) * 10_000 * HYDRA


def unpaid(world: World, scored: Scored) -> int:
    """Return how much less than its items' price the only honest contributor has made, after its submission fee."""
    assert scored.amount_wei >= 0.85 * scored.items * TERMS.price > 0
    history = world.client("honest").history
    history.refresh()
    fee = history.find(Committed, submission_id=scored.submission)[0].fee
    return scored.amount_wei - fee - profit(world, "honest")


async def start(world: World, host: Host, names: list[str], *options: str, attack: str = "") -> list[ValidatorProcess]:
    validators = [world.validator(name, str(host.address), *options, attack=attack) for name in names]
    for validator in validators:
        await validator.wait_for("staked")
    return validators


async def claim(world: World, host: Host, *names: str) -> None:
    await asyncio.gather(*(claim_everything(world.client(name), host.ipfs) for name in names))


async def test_sponsor_withholds_the_reference(world: World, outcome: Outcome) -> None:
    world.fund("sponsor", "val")
    async with Host.start(world.folder / "host") as host:
        (validator,) = await start(world, host, ["val"])
        campaign = await open_campaign(world, host, reference=str(cid_of(b"withheld")))
        assert "reference set is unavailable" in (await validator.wait_for("declined"))["message"]
        skip_time(world.client("sponsor"), 8 * WINDOW)
        with pytest.raises(JobEndedError, match="reference set is unavailable"):
            await campaign.sponsor.wait_for_committee(campaign.id)
    outcome(
        "the sponsor withholds the reference", attacker_gain=profit(world, "sponsor"), honest_loss=-profit(world, "val")
    )


async def test_hidden_provider_records(world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Dht, "publish", AsyncMock())
    monkeypatch.setattr(Dht, "find", AsyncMock(return_value=[]))
    world.fund("sponsor", "honest", "val")
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        entry, sponsor, host = [await enter(Host.start(world.folder / f"host-{n}")) for n in range(3)]
        (validator,) = await start(world, entry, ["val"])
        for _ in range(20):
            sybil = await enter(start_peer())
            await sybil.connect(PeerAddress.parse(validator.events("validator_started")[0]["listen"]))
        await enter(discover_peers(sponsor.node, world.client("sponsor")))
        await enter(discover_peers(host.node, world.client("honest")))
        await enter(world.time_warp(contributors=1))
        campaign = await open_campaign(world, sponsor)
        honest = campaign.submitter(host, "honest")
        scored = await honest.outcome(await honest.contribute(campaign.data(), wait=False))
        await claim(world, host, "honest")
    outcome("Sybils hide all DHT records", attacker_gain=profit(world, "sponsor"), honest_loss=unpaid(world, scored))


async def test_dead_cids_and_payloads_for_one_validator(
    world: World, outcome: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.fund("sponsor", "honest", "dead", "selective", "val-a", "val-b")
    async with (
        Host.start(world.folder / "host") as host,
        Host.start(world.folder / "selective" / "host", bootstrap=[str(host.address)]) as hostile,
        world.time_warp(contributors=11),
    ):
        validators = await start(world, host, ["val-a", "val-b"])

        async def serve_one_validator(peer: Any, _size: int) -> None:
            if str(peer) != validators[0].events("validator_started")[0]["peer"]:
                raise PeerBusyError("withheld")

        monkeypatch.setattr(hostile.exchange.uploads, "acquire", serve_one_validator)
        campaign = await open_campaign(world, host)
        await campaign.sponsor.wait_for_committee(campaign.id)
        noise, dead, selective = campaign.data("noise"), world.client("dead"), world.client("selective")
        cids = [await asyncio.to_thread(hostile.ipfs.add, data) for data in (noise.payload, bytes(10**6))]
        ahead, partial = await asyncio.gather(
            campaign.commit(dead, campaign.dead(8)),
            campaign.commit(selective, [noise.reveal_args(str(cid)) for cid in cids]),
        )
        honest = campaign.submitter(host, "honest")
        submission, _ = await asyncio.gather(
            honest.contribute(campaign.data(), wait=False), campaign.reveal(dead, ahead | partial)
        )
        scored = await honest.outcome(submission)
        await claim(world, host, "honest", "dead", "selective")
    for validator in validators:
        reasons = [event["reason"] for event in validator.events("submission_refused")]
        assert sorted(reasons) == ["payload-too-large", *["payload-unavailable"] * 8]
    dead.history.refresh()
    assert profit(world, "dead") < -8 * TERMS.bond and len(dead.history.find(VoteOpened)) == 1
    outcome(
        "8 dead CIDs ahead of an honest submission",
        attacker_gain=profit(world, "dead"),
        honest_loss=unpaid(world, scored),
    )
    outcome(
        "a payload served to part of the committee",
        attacker_gain=profit(world, "selective"),
        honest_loss=OFFER.validator_fee - profit(world, "val-a", "val-b"),
    )


@APPEALS
async def test_dead_cid_does_not_protect_a_false_result(world: World, outcome: Outcome) -> None:
    world.fund("sponsor", "honest", "dead", "liar", "juror")
    async with Host.start(world.folder / "host") as host, world.time_warp(contributors=2):
        await start(world, host, ["liar"], attack="false-result")
        campaign, dead = await open_campaign(world, host), world.client("dead")
        await campaign.sponsor.wait_for_committee(campaign.id)
        (juror,) = await start(world, host, ["juror"], "--stake", "700 HYDRA")
        honest, ahead = campaign.submitter(host, "honest"), await campaign.commit(dead, campaign.dead(1))
        submission, _ = await asyncio.gather(
            honest.contribute(campaign.data(), wait=False), campaign.reveal(dead, ahead)
        )
        await juror.wait_for("appealed")
        scored = await honest.outcome(submission)
        await claim(world, host, "honest", "dead", "liar")
    dead.history.refresh()
    assert dead.history.find(RoundSettled, review=Review.FAULTED) and profit(world, "juror") > 0
    outcome(
        "one dead CID in an appealed campaign with a false result",
        attacker_gain=profit(world, "liar", "dead") - OFFER.validator_fee,
        honest_loss=unpaid(world, scored),
    )
