"""JSON data for each page, built from a snapshot. Fields ending in `_wei` are amounts as decimal strings."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from hydra_node.dashboard.pages import data, money, overview, training
from hydra_node.dashboard.snapshot import Snapshot

Page = Callable[[Snapshot], dict[str, Any]]

PAGES: Mapping[str, Page] = {
    "overview": overview.page,
    "training": training.page,
    "data": data.page,
    "money": money.page,
}
