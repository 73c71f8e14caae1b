"""Discovery of local nodes by data directory, and status queries over their Kubo RPC API."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import aiohttp
from pydantic import BaseModel, Field, ValidationError

from hydra_node.host import API_FILE

QUERY_TIMEOUT = 2.0
_API = re.compile(r"http://hydra:\w+@127\.0\.0\.1:[0-9]{1,5}", re.ASCII)
_KEY_FILE = "peer.key"


@dataclass(frozen=True, slots=True)
class NodeFolder:
    """The display name and data directory of a node, which may not be running."""

    name: str
    path: Path


@dataclass(frozen=True, slots=True)
class RunningNode:
    """A node's status. `peers` holds (peer ID, address) pairs; `received` and `sent` are cumulative block bytes."""

    name: str
    peer: str
    peers: tuple[tuple[str, str], ...]
    received: int
    sent: int


class _Peer(BaseModel):
    Addr: str = Field(max_length=400)
    Peer: str = Field(max_length=100)


class _Peers(BaseModel):
    Peers: tuple[_Peer, ...] = Field(max_length=10_000)


class _Traffic(BaseModel):
    TotalIn: int = Field(ge=0)
    TotalOut: int = Field(ge=0)


class _Id(BaseModel):
    ID: str = Field(max_length=100)


def find(folder: Path) -> list[NodeFolder]:
    """Return the nodes one or two levels below `folder`, sorted by name."""
    keys = [*folder.glob(f"*/{_KEY_FILE}"), *folder.glob(f"*/*/{_KEY_FILE}")]
    paths = sorted(key.parent for key in keys)
    return [NodeFolder(str(path.relative_to(folder).parts[0]), path) for path in paths]


async def query_all(session: aiohttp.ClientSession, folders: Sequence[NodeFolder]) -> list[RunningNode]:
    """Query all nodes concurrently, skipping those that do not respond."""
    answers = await asyncio.gather(*(_query(session, folder) for folder in folders))
    return [answer for answer in answers if answer is not None]


async def _query(session: aiohttp.ClientSession, node: NodeFolder) -> RunningNode | None:
    try:
        found = _API.fullmatch((node.path / API_FILE).read_text(encoding="ascii").strip())
    except (OSError, UnicodeDecodeError):
        return None
    if found is None:
        return None
    url = f"{found[0]}/api/v0"
    try:
        async with asyncio.timeout(QUERY_TIMEOUT):
            identity = _Id.model_validate_json(await _post(session, f"{url}/id"))
            peers = _Peers.model_validate_json(await _post(session, f"{url}/swarm/peers"))
            traffic = _Traffic.model_validate_json(await _post(session, f"{url}/stats/bw"))
    except (aiohttp.ClientError, TimeoutError, ValidationError):
        return None
    known = tuple((peer.Peer, peer.Addr) for peer in peers.Peers)
    return RunningNode(node.name, identity.ID, known, traffic.TotalIn, traffic.TotalOut)


async def _post(session: aiohttp.ClientSession, url: str) -> bytes:
    async with session.post(url) as response:
        return await response.read()
