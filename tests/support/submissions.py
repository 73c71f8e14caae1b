"""Submissions from files."""

from pathlib import Path

from harness.lots import to_items
from hydra_node.campaigns.contributing.submit import PreparedSubmission, prepare_items
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.datasets.readers.table import open_table
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.row_view import RowView


def read_items(path: Path, view: RowView, options: ReadOptions | None = None, report: Report = print) -> list[Item]:
    with open_table(path, options or ReadOptions(), report) as table:
        return to_items(table, view.columns)


def prepare(policy: CampaignPolicy, path: Path) -> PreparedSubmission:
    return prepare_items(policy, read_items(path, policy.view), path.name)
