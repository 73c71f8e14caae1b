"""On-chain scoring of a campaign: consensus, a copied commitment and crash recovery."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from hydra_node.campaigns.claims import evidence_of
from hydra_node.campaigns.keys import KeyExchange
from hydra_node.campaigns.policy import CampaignPolicy, ItemSchema
from hydra_node.campaigns.reading import read_items
from hydra_node.campaigns.sponsor import Sponsor
from hydra_node.campaigns.submit import Submitter, prepare
from hydra_node.chain.enums import Role, State
from hydra_node.chain.rpc.clock import wait_until
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets.items import pack
from hydra_node.host import Host
from hydra_node.storage.ipld.cid import Cid
from hydra_validator.published import fetch
from hydra_validator.rounds import ScoringAgent
from hydra_validator.scoring.report import verify
from hydra_validator.watch import Watch
from tests.support.chain.projection_check import assert_projection_matches_contracts
from tests.support.validator.validators import (
    HYDRA,
    TERMS,
    ValidatorProcess,
    World,
    digits_files,
    eventually,
    quiet,
    running_world,
)

SCHEMA = ItemSchema(modality="image", dtype="u1", shape=(8, 8), scale=16.0, classes=10)
NAMES = ("sponsor", "honest", "noise", "validator-a", "validator-b", "validator-c")


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


async def contribute(world: World, host: Host, name: str, policy: CampaignPolicy, file: Path, campaign: int) -> int:
    client = await asyncio.to_thread(world.client, name)
    submitter = Submitter(host, client, SecretStore(world.folder / name / "secrets"), campaign, quiet)
    return await submitter.submit(prepare(policy, file, "CC0-1.0"))


def run_explain(
    world: World, validator: ValidatorProcess, campaign: int, submission: int, file: Path
) -> dict[str, Any]:
    """Run `hydra-validator explain` on item 7 of a submission, with a validator as the only peer."""
    command = [
        *(sys.executable, "-m", "hydra_validator", "explain", str(campaign), str(submission), "7", "--json"),
        *("--file", str(file), "--bootstrap", str(validator.events("validator_started")[-1]["listen"])),
        *("--rpc", world.chain.rpc_url, "--deployment", str(world.folder / "deployment.json")),
    ]
    environment = {**os.environ, "HYDRA_HOME": str(world.folder / "visitor")}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def restart_with_stale_secret(validator: ValidatorProcess, restore_secret: Callable[[], None]) -> None:
    """Simulate a crash between revealing and deleting the secret, with a restart after the round has ended."""
    validator.kill()
    restore_secret()
    validator.start()


async def test_a_campaign_is_scored_and_paid(world: World) -> None:
    world.fund(*NAMES)
    files = digits_files(world.folder)
    async with Host.start(world.folder / "host") as host, world.time_warp(contributors=2, validators=2):
        address = str(host.address)
        honest = [world.validator(name, address) for name in NAMES[3:5]]
        copier = world.validator(NAMES[5], address, "--adversary", "copy-commitment")
        for validator in (*honest, copier):
            await validator.wait_for("staked")
        sponsor_client = world.client("sponsor")
        sponsor = Sponsor(host, sponsor_client, quiet)
        reference = await sponsor.add(pack(SCHEMA, read_items(files["reference"], SCHEMA)))
        policy = CampaignPolicy(
            title="digits", item_schema=SCHEMA, reference=str(reference), licences=("CC0-1.0",),
            consent="I agree.", max_items=1000,
        )  # fmt: skip
        campaign = await sponsor.open_campaign(policy, 1000 * HYDRA, TERMS)
        submissions = await asyncio.gather(
            *(contribute(world, host, name, policy, files[name], campaign) for name in ("honest", "noise"))
        )

        await honest[0].wait_for("committed")
        honest[0].kill()
        secrets = SecretStore(world.folder / "validator-a" / "data" / "secrets")
        ((key, secret),) = secrets.pending("round-").items()
        honest[0].start()

        history = sponsor_client.history

        def tallied() -> list[object]:
            history.refresh()
            return list(history.find("Tallied", jobId=campaign))

        await eventually(tallied, "the tally", monitor=honest[1])
        final = history.find("Tallied", jobId=campaign)[0]
        document = await asyncio.to_thread(host.ipfs.get_node, Cid.parse(evidence_of(history, final)))
        report = verify(document, bytes(final.args["root"]), int(final.args["total"]))
        scores = {entry.id: [bool(b) for b in entry.buckets] for entry in report.submissions}
        assert sum(scores[submissions[0]]) >= 0.9 * 120
        assert sum(scores[submissions[1]]) <= 0.05 * 40
        assert int(final.args["total"]) <= 1000 * HYDRA - 3 * TERMS.validator_fee

        stakes = {v.name: sponsor_client.stakes.stake_of(Role.VALIDATOR, world.client(v.name).address)
                  for v in world.validators}  # fmt: skip
        assert stakes == {"validator-a": 300 * HYDRA, "validator-b": 300 * HYDRA, "validator-c": 260 * HYDRA}
        assert (await copier.wait_for("reveal_refused"))["error"] == "CommitmentMismatch"
        assert sponsor_client.escrow.job(campaign).state == State.CHALLENGE
        revealed = {str(e.args["validator"]) for e in history.find("Revealed", "QualityRounds")}
        assert revealed == {world.client(name).address for name in NAMES[3:5]}, "the killed one revealed too"
        assert len(honest[0].events("scored")) == 1, "the committed vote is not recomputed after the crash"
        await honest[0].wait_for("round_settled")
        assert not secrets.pending("round-")
        await asyncio.to_thread(restart_with_stale_secret, honest[0], lambda: secrets.put(key, secret))
        await eventually(lambda: len(honest[0].events("round_settled")) == 2, "the second report", monitor=honest[0])
        assert not secrets.pending("round-"), "the stale secret is deleted"
        active_at = sponsor_client.rewards.current(campaign)[2]
        await wait_until(sponsor_client.rpc, active_at, 60)
        published = await fetch(sponsor_client, host, campaign)
        assert published.report == report
        exchange, own = KeyExchange(host, sponsor_client), SecretStore(world.folder / "juror")
        juror = ScoringAgent(Watch(sponsor_client, quiet), host.ipfs, exchange, own, quiet)
        assert await juror.holds(campaign), "a juror reproduces the result"
    # The sponsor and contributors are offline, so the validators must serve the data.
    facts = await asyncio.to_thread(run_explain, world, honest[0], campaign, submissions[0], files["honest"])
    (honest_one,) = (entry for entry in report.submissions if entry.id == submissions[0])
    assert facts["score"] == f"{honest_one.buckets[7]} of 64"
    assert len(facts["nearest_in_the_reference"]) == 5 and facts["picture"]
    assert [validator.stop() for validator in honest] == [130, 130]
    await asyncio.to_thread(assert_projection_matches_contracts, sponsor_client)
