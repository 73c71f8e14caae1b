"""Fetch a campaign's published scoring report and its inputs."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from hydra_node.campaigns.claims import final_result
from hydra_node.campaigns.policy import CampaignPolicy
from hydra_node.campaigns.submit import fetch_policy
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.datasets import items
from hydra_node.errors import HydraError
from hydra_node.host import Host
from hydra_node.inference.roles import Models
from hydra_node.inference.trust import require_trusted
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_validator.scoring.report import Report, verify


class NotFinalError(HydraError):
    """The campaign's scores are not final yet."""


@dataclass(frozen=True, slots=True)
class Published:
    """A campaign's policy and final scoring report."""

    job: int
    policy: CampaignPolicy
    report: Report


async def fetch(client: ChainClient, host: Host, job: int) -> Published:
    """Fetch and check the report of campaign `job` and its policy.

    Raises NotFinalError, InvalidReportError, NoSuchCampaignError, StorageError.
    """
    history = client.history
    policy = await fetch_policy(client, host, history, job)
    if (result := final_result(history, job)) is None:
        raise NotFinalError(f"campaign {job} has no final result", remedy=f"see: hydra-node campaign show {job}")
    document = await asyncio.to_thread(host.ipfs.get_node, Cid.parse(result.evidence_cid))
    return Published(job, policy, verify(document, result.root, result.total))


async def fetch_reference(host: Host, policy: CampaignPolicy) -> tuple[items.Item, ...]:
    """Fetch the reference set from the sponsor or a validator. Raises StorageError."""
    packed = await asyncio.to_thread(host.ipfs.cat, Cid.parse(policy.reference), items.MAX_PAYLOAD_BYTES)
    return items.unpack(packed, schema=policy.item_schema).items


def load_models(ipfs: IpfsClient, policy: CampaignPolicy) -> Models:
    """Build a policy's models, if they are trusted. Blocks. Raises StorageError or UnsupportedModelError."""
    files: dict[str, dict[str, bytes]] = {
        role: {name: ipfs.cat(Cid.parse(cid), model.size) for name, cid in model.files.items()}
        for role, model in policy.models.items()
    }
    require_trusted(files)
    return Models.load(files, policy.item_schema.modality)
