"""`hydra-node peers`: which of the known peers can be reached, and why not."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.console.options import (
    BootstrapOption,
    DataDirOption,
    DeploymentOption,
    JsonOption,
    RpcOption,
    home,
)
from hydra_node.console.output import Output

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.jobs.admission import Reputation
    from hydra_node.p2p.address import PeerAddress
    from hydra_node.p2p.identity import PeerId
    from hydra_node.p2p.node.peer import PeerNode

MOST = 64
TOGETHER = 16


def peers(
    bootstrap: BootstrapOption = [],
    data_dir: DataDirOption = None,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    as_json: JsonOption = False,
) -> None:
    """Try all known peers: those to start from and those that this machine's nodes have met.

    Where a chain is known, it says in how many jobs each of them trained, and from how many it was banned.

    Example: hydra-node peers --bootstrap /ip4/192.0.2.7/tcp/4001/p2p/12D3KooW...
    """
    from hydra_node.console import session
    from hydra_node.jobs.admission import Reputation
    from hydra_node.p2p.address import PeerAddress

    start = [PeerAddress.parse(text) for text in session.bootstrap(list(bootstrap))]
    known = list(dict.fromkeys([*start, *_met(data_dir)]))[:MOST]
    told = _reputations(session.chain(rpc, deployment)) if rpc or session.network() else {}
    rows = []
    for address, row in _current(known, asyncio.run(survey(known)), start):
        reputation = told.get(address.peer_id, Reputation())
        rows.append([*row, reputation.jobs, reputation.banned])
    Output(as_json).table(
        "peers",
        ["address", "reached", "milliseconds", "problem", "jobs", "banned"],
        rows,
        "no peer is known; name one with --bootstrap",
    )


def _current(
    known: list[PeerAddress], rows: list[list[object]], named: list[PeerAddress]
) -> Iterable[tuple[PeerAddress, list[object]]]:
    """What was found, without the old ports of peers that answer at another; those that the user named stay."""
    found = list(zip(known, rows, strict=True))
    answered = {address.place for address, row in found if row[1]}
    return [(address, row) for address, row in found if row[1] or address in named or address.place not in answered]


def _reputations(client: ChainClient) -> dict[PeerId, Reputation]:
    from hydra_node.jobs.admission import reputations

    client.history.refresh()
    deployment = client.deployment
    events = [event for event in client.history.all() if event.contract == "TrainingRegistry"]
    return reputations(events, deployment.chain_id, deployment.address("TrainingRegistry"))


def _met(data_dir: Path | None) -> Iterable[PeerAddress]:
    """What the nodes of this machine remember, the peers last heard of first."""
    from hydra_node.p2p.transport.peerstore import PeerStore, read_addresses

    folders = [data_dir] if data_dir else (home() / "nodes").glob("*")
    files = [file for folder in folders if (file := folder / "peer" / "peers.json").exists()]
    book = PeerStore()
    for file in sorted(files, key=lambda file: file.stat().st_mtime):
        book.add(read_addresses(file))
    for peer in book.peers():
        yield from book.get(peer)


async def survey(known: list[PeerAddress]) -> list[list[object]]:
    """Each address is tried by a node of its own that is gone afterwards."""
    from hydra_node.p2p.identity import Identity
    from hydra_node.p2p.node.peer import NodeOptions, PeerNode

    room = asyncio.Semaphore(TOGETHER)

    async def one(address: PeerAddress) -> list[object]:
        async with room, PeerNode.start(Identity.generate(), options=NodeOptions(visiting=True)) as node:
            took, problem = await attempt(node, address)
        return [str(address), not problem, took, problem]

    return list(await asyncio.gather(*map(one, known)))


async def attempt(node: PeerNode, address: PeerAddress) -> tuple[int | None, str]:
    """Milliseconds until the peer at an address had answered, or why it did not."""
    from hydra_node.p2p.errors import PeerError

    begun = time.monotonic()
    try:
        await node.seen_by(address)
    except PeerError as error:
        return None, str(error)
    return round(1000 * (time.monotonic() - begun)), ""
