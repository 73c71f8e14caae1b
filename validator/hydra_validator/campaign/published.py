"""Fetch the reference set and the models that a campaign's policy names."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from types import MappingProxyType

from hydra_node.datasets import items
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.scoring_models.files import in_folder
from hydra_node.protocol.scoring_models.roles import Models
from hydra_node.protocol.scoring_models.trust import DEFAULTS, require_trusted


def load_reference(ipfs: IpfsClient, policy: CampaignPolicy) -> tuple[items.Item, ...]:
    """Return the reference set. Blocks while it fetches it from the sponsor or a validator. Raises StorageError."""
    packed = ipfs.cat(Cid.parse(policy.reference), items.MAX_PAYLOAD_BYTES)
    return items.unpack(packed, schema=policy.item_schema).items


def load_models(ipfs: IpfsClient, policy: CampaignPolicy, known: Mapping[str, bytes] = MappingProxyType({})) -> Models:
    """Build a policy's models, if they are trusted. Blocks while it fetches the files that are not `known` by CID.

    Raises StorageError or UnsupportedModelError.
    """
    files: dict[str, dict[str, bytes]] = {
        role: {name: known.get(cid) or ipfs.cat(Cid.parse(cid), model.size) for name, cid in model.files.items()}
        for role, model in policy.models.items()
    }
    require_trusted(files)
    return Models.load(files, policy.item_schema.modality)


async def fetch_models(host: Host, policy: CampaignPolicy, note: Callable[[str], None]) -> Models:
    """Like `load_models` for a temporary peer, which takes default models from the hub, because that has a cache."""

    def load() -> Models:
        known: dict[str, bytes] = {}
        for name in DEFAULTS.keys() & {model.name for model in policy.models.values()}:
            from hydra_node.roles.sponsor.base_model import locate

            try:
                contents = [path.read_bytes() for path in in_folder(locate(name, note)[0]).values()]
                known |= {str(cid_of(each)): each for each in contents}
            except UnsupportedModelError as error:
                note(f"{error.what}; fetching it from peers")
        return load_models(host.ipfs, policy, known)

    return await asyncio.to_thread(load)
