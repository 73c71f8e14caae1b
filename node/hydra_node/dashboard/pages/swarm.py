"""The Swarm page: local nodes, their connections, and batch allocation."""

from __future__ import annotations

from typing import Any

from hydra_node.chain.bindings.events import TrainerJoined
from hydra_node.dashboard.progress import Progress
from hydra_node.dashboard.snapshot import Snapshot
from hydra_node.p2p.identity import peer_id_of

MAX_PEERS = 200


def page(snapshot: Snapshot) -> dict[str, Any]:
    """Return each node's peers and traffic, and the local batch sizes in the latest job trained on this machine."""
    names = _names(snapshot)
    return {
        "nodes": [
            {
                "name": node.name,
                "peer": node.peer,
                "received": node.received,
                "sent": node.sent,
                "peers": [
                    {"peer": peer, "address": address, "name": names.get(peer, "")}
                    for peer, address in node.peers[:MAX_PEERS]
                ],
            }
            for node in snapshot.nodes
        ],
        "shares": _local_batches(max(snapshot.progress, key=lambda each: each.job, default=None), names),
    }


def _names(snapshot: Snapshot) -> dict[str, str]:
    """Map peer IDs to display names, preferring local node names to on-chain trainer accounts."""
    joined = snapshot.history.find(TrainerJoined)
    trainers = {str(peer_id_of(event.peer_key)): snapshot.name(event.trainer) for event in joined}
    return trainers | {node.peer: node.name for node in snapshot.nodes}


def _local_batches(progress: Progress | None, names: dict[str, str]) -> dict[str, Any] | None:
    if progress is None:
        return None
    peers = sorted({peer for step in progress.steps for peer in step.shares})
    if not peers:
        return None
    return {
        "job": progress.job,
        "steps": [step.step for step in progress.steps],
        "peers": [
            {
                "name": names.get(peer) or f"…{peer[-6:]}",
                "samples": [step.shares.get(peer, 0) for step in progress.steps],
            }
            for peer in peers
        ],
    }
