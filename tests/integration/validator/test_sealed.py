"""Key access and revocation in a sealed campaign, with one node per participant."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import numpy as np
import pytest

from hydra_node import Config
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.datasets import campaign_manifest, sealing
from hydra_node.datasets.errors import KeyMissingError
from hydra_node.datasets.items import pack
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.keyring import KeyRing
from hydra_node.protocol.campaigns.keys import KeyExchange
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.roles.contributor.admission import find_admission
from hydra_node.roles.contributor.submit import Submitter, forget_submission
from tests.support.chain.committee import skip_time
from tests.support.ipfs.datasets import load
from tests.support.items import array_view
from tests.support.sessions import node_in
from tests.support.submissions import prepare, read_items
from tests.support.validator.campaigns import BUDGET
from tests.support.validator.sponsor import Sponsor
from tests.support.validator.validators import OFFER, TERMS, World, digits_files, eventually, quiet, running_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]
VIEW = array_view((8, 8), classes=10, scale=16.0)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    yield from running_world(tmp_path)


@pytest.mark.smoke
async def test_validators_decrypt_all_items_and_the_sponsor_only_accepted_ones(world: World) -> None:
    world.fund("sponsor", "honest", "stranger", "validator-a", "validator-b")
    files = digits_files(world.folder)
    node = world.folder / "sponsor" / "node"
    client = world.client("sponsor")
    async with node_in(world.folder, data_dir=node).running(client) as host:
        bootstrap = [str(host.address)]
        for name in ("validator-a", "validator-b"):
            await world.validator(name, bootstrap[0]).wait_for("staked")
        sponsor = Sponsor(host, client, quiet)
        reference = await sponsor.add(pack(read_items(files["reference"], VIEW)))
        policy = CampaignPolicy(
            price_wei=10**20,
            title="digits", columns=VIEW.columns, reference=str(reference), license="CC0-1.0",
            consent="I agree.", max_items=1000, sealed=True,
        )  # fmt: skip
        campaign = await sponsor.open_campaign(policy, OFFER, replace(TERMS, price=BUDGET // 100))

        contributor = await asyncio.to_thread(world.client, "honest")
        async with Host.start(world.folder / "honest" / "node", bootstrap=bootstrap) as own:
            secrets = SecretStore(world.folder / "honest" / "secrets")
            submitter = Submitter(own, contributor, secrets, campaign, quiet)
            await sponsor.wait_for_committee(campaign)
            await asyncio.to_thread(contributor.history.refresh)
            admission = find_admission(contributor.history, campaign, contributor.address, beyond_budget=True)
            prepared = replace(prepare(policy, files["honest"]), admission=admission)
            submission = await submitter.contribute(prepared, wait=False)
        await asyncio.to_thread(client.settlements.cancel, campaign)
        # The contributor is offline, so the keys must come from the validators.
        cid = await sponsor.build_dataset(campaign, Config(home=world.folder / "home"))

        manifest = await asyncio.to_thread(campaign_manifest.load_manifest, host.ipfs, cid)
        (entry,) = manifest.entries
        assert 100 <= len(entry.accepted) < 110, "the budget buys only 100 ordinary items of the 120"
        payload = await asyncio.to_thread(host.ipfs.cat, entry.payload)
        assert sealing.is_sealed(payload)
        ring = KeyRing(SecretStore(host.directory / "keys"))
        keys = ring.get_keys(entry.payload)
        assert keys is not None and not keys.master and set(keys.items) == set(entry.accepted)
        data = await asyncio.to_thread(partial(load, host.ipfs, cid, get_keys=ring.get_keys))
        with np.load(files["honest"]) as arrays:
            assert (data.features[: len(manifest)] * 16 == arrays["X"][list(entry.accepted)]).all()
        with pytest.raises(KeyMissingError):
            await asyncio.to_thread(load, host.ipfs, cid)

        async with Host.start(world.folder / "stranger" / "node", bootstrap=bootstrap) as other:
            exchange = KeyExchange(other, world.client("stranger"))
            with pytest.raises(KeyMissingError):
                await exchange.obtain(campaign, entry.payload, 3, AsyncMock(return_value=b""))

        assert await asyncio.to_thread(forget_submission, contributor, own.directory, secrets, submission) == 1
        skip_time(contributor, contributor.escrow.job(campaign).notice_seconds)
        key_stores = [SecretStore(world.folder / name / "data" / "keys") for name in ("validator-a", "validator-b")]
        await eventually(lambda: not any(store.pending() for store in key_stores), "the validators to destroy the keys")
