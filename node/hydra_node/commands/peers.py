"""`hydra-node peers`: probe known peers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.console import session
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

MAX_PEERS = 64
MAX_CONCURRENCY = 16


def peers(
    bootstrap: BootstrapOption = [],
    data_dir: DataDirOption = None,
    rpc: RpcOption = "",
    deployment: DeploymentOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check which known peers are reachable.

    Probes the bootstrap peers and the peers that local nodes have seen. If a chain is configured, also shows how many
    jobs each peer has trained in and been banned from.

    Example: hydra-node peers --bootstrap /ip4/192.0.2.7/tcp/4001/p2p/12D3KooW...
    """
    from hydra_node.jobs.admission import Reputation
    from hydra_node.p2p.address import PeerAddress

    start = [PeerAddress.parse(text) for text in session.bootstrap(list(bootstrap))]
    known = list(dict.fromkeys([*start, *_stored_addresses(data_dir)]))[:MAX_PEERS]
    by_peer = _reputations(session.open_chain(rpc, deployment)) if rpc or session.read_devnet() else {}
    rows = []
    for address, row in _drop_stale(known, asyncio.run(probe_all(known)), start):
        reputation = by_peer.get(address.peer_id, Reputation())
        rows.append([*row, reputation.jobs, reputation.banned])
    Output(as_json).table(
        "peers",
        ["address", "reached", "milliseconds", "problem", "jobs", "banned"],
        rows,
        "no known peers; add one with --bootstrap",
    )


def _drop_stale(
    known: list[PeerAddress], rows: list[list[object]], named: list[PeerAddress]
) -> Iterable[tuple[PeerAddress, list[object]]]:
    """Drop the stale ports of peers that respond on another port, except for addresses that the user specified."""
    found = list(zip(known, rows, strict=True))
    answered = {address.route for address, row in found if row[1]}
    return [(address, row) for address, row in found if row[1] or address in named or address.route not in answered]


def _reputations(client: ChainClient) -> dict[PeerId, Reputation]:
    from hydra_node.jobs.admission import reputations

    client.history.refresh()
    deployment = client.deployment
    events = client.history.all()
    return reputations(events, deployment.chain_id, deployment.address("TrainingRegistry"))


def _stored_addresses(data_dir: Path | None) -> Iterable[PeerAddress]:
    """Yield the addresses in the local nodes' peer stores, most recently seen first."""
    from hydra_node.p2p.transport.peerstore import PeerStore, read_addresses

    folders = [data_dir] if data_dir else (home() / "nodes").glob("*")
    files = [file for folder in folders if (file := folder / "peer" / "peers.json").exists()]
    peer_store = PeerStore()
    for file in sorted(files, key=lambda file: file.stat().st_mtime):
        peer_store.add(read_addresses(file))
    for peer in peer_store.peers():
        yield from peer_store.get(peer)


async def probe_all(known: list[PeerAddress]) -> list[list[object]]:
    """Probe each address from a separate ephemeral node."""
    from hydra_node.p2p.identity import Identity
    from hydra_node.p2p.node.peer import NodeOptions, PeerNode

    semaphore = asyncio.Semaphore(MAX_CONCURRENCY)

    async def one(address: PeerAddress) -> list[object]:
        async with semaphore, PeerNode.start(Identity.generate(), options=NodeOptions(client_mode=True)) as node:
            latency_ms, problem = await probe(node, address)
        return [str(address), not problem, latency_ms, problem]

    return list(await asyncio.gather(*map(one, known)))


async def probe(node: PeerNode, address: PeerAddress) -> tuple[int | None, str]:
    """Return (response time in milliseconds, "") on success and (None, error message) on failure."""
    from hydra_node.p2p.errors import PeerError

    started = time.monotonic()
    try:
        await node.request_dial_back(address)
    except PeerError as error:
        return None, str(error)
    return round(1000 * (time.monotonic() - started)), ""
