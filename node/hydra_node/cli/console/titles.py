"""The titles of jobs and campaigns. Only peers have them, so they are cached to keep listings fast."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.chain.contracts.lifecycle import job_state, opening
from hydra_node.chain.enums import Kind
from hydra_node.chain.files import private_directory, write_private
from hydra_node.cli.console import session
from hydra_node.cli.console.jobs import FETCH_TIMEOUT, UNAVAILABLE, fetch_spec
from hydra_node.cli.console.options import home
from hydra_node.cli.console.progress import waiting_for
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.cli.console.node_options import SwarmOptions
    from hydra_node.p2p.host import Host

RETRY_SECONDS = 3600
"""How long peers are not asked again for the title of an ended job that none of them had."""


def find_titles(client: ChainClient, swarm: SwarmOptions, numbers: Iterable[int]) -> dict[int, str]:
    """Return the title of each job or campaign, or UNAVAILABLE. Starts a peer only if the cache lacks one."""
    titles = {}
    missing = []
    for number in numbers:
        title = _recall(opening(client.history, number).terms.spec_hash)
        if title is None:
            missing.append(number)
        else:
            titles[number] = title
    if missing:
        with waiting_for("the titles"):
            titles |= session.run(_fetch_all(client, swarm, missing))
    return titles


def remember(spec_hash: bytes, title: str) -> None:
    """Cache the title of the spec or policy with this hash."""
    path = _path(spec_hash)
    private_directory(path.parent)
    write_private(path, title.encode())


def _path(spec_hash: bytes) -> Path:
    return home() / "titles" / spec_hash.hex()


def _recall(spec_hash: bytes) -> str | None:
    path = _path(spec_hash)
    if not path.exists():
        return None
    title = path.read_text(encoding="utf-8", errors="replace")
    if title == UNAVAILABLE and time.time() - path.stat().st_mtime > RETRY_SECONDS:
        return None
    return title


async def _fetch_all(client: ChainClient, swarm: SwarmOptions, numbers: list[int]) -> dict[int, str]:
    async with swarm.ephemeral_host(client) as host:
        fetched = await asyncio.gather(*(_fetch(client, host, number) for number in numbers))
    titles = dict(zip(numbers, fetched, strict=True))
    for number, title in titles.items():
        # The sponsor of an open job may come online at any moment.
        if title != UNAVAILABLE or job_state(client.history, number).ended_at:
            remember(opening(client.history, number).terms.spec_hash, title)
    return titles


async def _fetch(client: ChainClient, host: Host, number: int) -> str:
    from hydra_node.compute.spec import job_title
    from hydra_node.roles.contributor.submit import fetch_policy

    if opening(client.history, number).kind == Kind.TRAINING:
        spec = await fetch_spec(client, host.ipfs, number)
        return job_title(spec) if spec else UNAVAILABLE
    try:
        async with asyncio.timeout(FETCH_TIMEOUT):
            policy = await fetch_policy(client, host, client.history, number)
    except (HydraError, TimeoutError):
        return UNAVAILABLE
    return policy.title
