"""Fetch a job's spec or a campaign's policy from peers."""

import asyncio

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.chain.enums import Kind
from hydra_node.compute.spec import TrainingSpec, job_title
from hydra_node.errors import HydraError
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.documents import download_policy, policy_source
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.jobs.job_files import load_spec

FETCH_TIMEOUT = 8.0
"""Timeout for fetching a document that the caller can do without."""


async def try_fetch_spec(client: ChainClient, ipfs: IpfsClient, number: int) -> TrainingSpec | None:
    """Return a job's spec for display, or None unless a peer provides a valid one within FETCH_TIMEOUT."""
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            spec, _terms = await asyncio.to_thread(load_spec, client, ipfs, number)
    except (HydraError, TimeoutError):
        return None
    return spec


async def try_fetch_policy(client: ChainClient, host: Host, number: int) -> CampaignPolicy | None:
    """Return a campaign's policy for display, or None unless a peer provides a valid one within FETCH_TIMEOUT."""
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            return await fetch_policy(client, host, number)
    except (HydraError, TimeoutError):
        return None


async def fetch_title(client: ChainClient, host: Host, number: int) -> str | None:
    """Return the title of a job or campaign, or None if no peer provides it."""
    if opening_event(client.history, number).kind == Kind.TRAINING:
        spec = await try_fetch_spec(client, host.ipfs, number)
        return job_title(spec) if spec else None
    policy = await try_fetch_policy(client, host, number)
    return policy.title if policy else None


async def fetch_policy(client: ChainClient, host: Host, campaign: int) -> CampaignPolicy:
    """Fetch a campaign's policy from peers. Raises HydraError, StorageError or InvalidPolicyError."""
    await asyncio.to_thread(client.history.refresh)
    return await asyncio.to_thread(download_policy, host.ipfs, *policy_source(client.history, campaign), timeout=None)
