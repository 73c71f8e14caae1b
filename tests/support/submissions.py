"""Submissions from files."""

from pathlib import Path

from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.reading import read_items
from hydra_node.roles.contributor.submit import PreparedSubmission, prepare_items


def prepare(policy: CampaignPolicy, path: Path, licence: str) -> PreparedSubmission:
    return prepare_items(policy, read_items(path, policy.item_schema), licence, path.name)
