"""A sponsor that takes the steps of a campaign one by one, so that a test can choose any policy and terms."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hydra_node.campaigns import create, follow
from hydra_node.chain.bindings.structs import CampaignTerms
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.escrow import sponsoring
from hydra_node.events import (
    Listener,
)
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy, PinnedModel
from hydra_node.protocol.terms import Offer
from hydra_node.session.config import Config


@dataclass
class Sponsor:
    host: Host
    client: ChainClient
    report: Listener

    async def add(self, data: bytes) -> Cid:
        return await asyncio.to_thread(self.host.ipfs.add, data)

    async def add_model(self, name: str, files: Mapping[str, Path]) -> PinnedModel:
        return await asyncio.to_thread(create.add_model, self.host.ipfs, name, files)

    async def open_campaign(self, policy: CampaignPolicy, offer: Offer, terms: CampaignTerms) -> int:
        return await asyncio.to_thread(
            create.escrow_reward, self.client, self.host.ipfs, policy, offer, terms, key=None
        )

    async def wait_for_committee(self, number: int) -> None:
        await sponsoring.wait_for_replication(self.client, number, self.report)

    async def build_dataset(self, number: int, config: Config) -> Cid:
        return await follow.build_dataset(self.client, self.host, number, config, self.report)
