"""Who may train in a job: peers whose key and wallet vouch for each other on chain, and who are not banned."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from hydra_node.chain.events.logs import Event
from hydra_node.p2p.identity import Identity, PeerId, peer_id_of, verify

_DOMAIN = "peer-binding"


def binding_message(chain_id: int, registry: str, wallet: str) -> bytes:
    """What a peer key signs to belong to a wallet: the deployment and the wallet, in lower-case hexadecimal."""
    return f"hydra-peer:{chain_id}:{registry.lower()}:{wallet.lower()}".encode()


def sign_binding(identity: Identity, chain_id: int, registry: str, wallet: str) -> bytes:
    """The peer's half of the binding; the wallet's half is the transaction that carries it."""
    return identity.sign(binding_message(chain_id, registry, wallet), domain=_DOMAIN)


def binding_holds(peer_key: bytes, signature: bytes, chain_id: int, registry: str, wallet: str) -> bool:
    """Whether `peer_key` (32 bytes, raw Ed25519) really signed that it belongs to `wallet`."""
    message = binding_message(chain_id, registry, wallet)
    return len(peer_key) == 32 and verify(peer_id_of(peer_key), message, signature, domain=_DOMAIN)


def bound_peers(bindings: Iterable[Event], chain_id: int, registry: str) -> dict[str, PeerId]:
    """Each wallet's newest peer whose key vouches for the wallet, from `PeerBound` events in their order."""
    return {
        event.args["wallet"]: peer_id_of(event.args["peerKey"])
        for event in bindings
        if binding_holds(event.args["peerKey"], event.args["signature"], chain_id, registry, event.args["wallet"])
    }


@dataclass(frozen=True, slots=True)
class Roster:
    """The trainers of a job by peer id, each with the wallet that is paid; the banned ones apart."""

    trainers: dict[PeerId, str]
    banned: dict[PeerId, str]


@dataclass(frozen=True, slots=True)
class Reputation:
    """In how many training jobs a peer took part, and from how many it was banned for false work."""

    jobs: int = 0
    banned: int = 0


def reputations(events: Iterable[Event], chain_id: int, registry: str) -> dict[PeerId, Reputation]:
    """The reputation of everybody who ever joined a job, from the registry's events in their order."""
    bound: set[tuple[str, bytes]] = set()
    joined: dict[tuple[int, str], PeerId] = {}
    banned: set[tuple[int, str]] = set()
    for event in events:
        args = event.args
        if event.name == "PeerBound":
            if binding_holds(args["peerKey"], args["signature"], chain_id, registry, args["wallet"]):
                bound.add((args["wallet"], args["peerKey"]))
        elif event.name == "TrainerJoined" and (args["trainer"], args["peerKey"]) in bound:
            joined[args["jobId"], args["trainer"]] = peer_id_of(args["peerKey"])
        elif event.name == "TrainerBanned":
            banned.add((args["jobId"], args["trainer"]))
    jobs = Counter(joined.values())
    caught = Counter(peer for place, peer in joined.items() if place in banned)
    return {peer: Reputation(count, caught[peer]) for peer, count in jobs.items()}


def roster(events: Iterable[Event], job_id: int, chain_id: int, registry: str) -> Roster:
    """Reads the roster from the chain's events in their order.

    The contract cannot check an Ed25519 signature, so anybody may claim a key: a trainer counts only when a
    binding by its own wallet for the very key it joined with holds.
    """
    bound: set[tuple[str, bytes]] = set()
    joined: dict[PeerId, str] = {}
    banned: set[str] = set()
    for event in events:
        args = event.args
        if event.contract != "TrainingRegistry":
            continue
        if event.name == "PeerBound":
            if binding_holds(args["peerKey"], args["signature"], chain_id, registry, args["wallet"]):
                bound.add((args["wallet"], args["peerKey"]))
        elif event.name == "TrainerJoined" and args["jobId"] == job_id:
            if (args["trainer"], args["peerKey"]) in bound:
                joined.setdefault(peer_id_of(args["peerKey"]), args["trainer"])
        elif event.name == "TrainerBanned" and args["jobId"] == job_id:
            banned.add(args["trainer"])
    return Roster(
        {peer: wallet for peer, wallet in joined.items() if wallet not in banned},
        {peer: wallet for peer, wallet in joined.items() if wallet in banned},
    )
