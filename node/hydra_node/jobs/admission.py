"""Admission control: a trainer needs a mutual on-chain binding of peer key and wallet, and must not be banned."""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from hydra_node.chain.events.logs import Event
from hydra_node.p2p.identity import Identity, PeerId, peer_id_of, verify

_DOMAIN = "peer-binding"


def binding_message(chain_id: int, registry: str, wallet: str) -> bytes:
    """Return the message that a peer key signs to bind itself to a wallet in one deployment."""
    return f"hydra-peer:{chain_id}:{registry.lower()}:{wallet.lower()}".encode()


def sign_binding(identity: Identity, chain_id: int, registry: str, wallet: str) -> bytes:
    """Sign the peer's half of a binding; the wallet's half is the transaction that carries it."""
    return identity.sign(binding_message(chain_id, registry, wallet), domain=_DOMAIN)


def verify_binding(peer_key: bytes, signature: bytes, chain_id: int, registry: str, wallet: str) -> bool:
    """Return whether `peer_key` (raw Ed25519, 32 bytes) signed a binding to `wallet`."""
    message = binding_message(chain_id, registry, wallet)
    return len(peer_key) == 32 and verify(peer_id_of(peer_key), message, signature, domain=_DOMAIN)


def bound_peers(bindings: Iterable[Event], chain_id: int, registry: str) -> dict[str, PeerId]:
    """Return each wallet's latest validly bound peer, given `PeerBound` events in chain order."""
    return {
        event.args["wallet"]: peer_id_of(event.args["peerKey"])
        for event in bindings
        if verify_binding(event.args["peerKey"], event.args["signature"], chain_id, registry, event.args["wallet"])
    }


@dataclass(frozen=True, slots=True)
class Roster:
    """A job's trainers and banned trainers, each mapping peer IDs to payout wallets.

    `inactive` holds the wallets among `trainers` that have left or that a pending result accuses. Their past work
    counts, but they get no more.
    """

    trainers: dict[PeerId, str]
    banned: dict[PeerId, str]
    inactive: frozenset[str] = frozenset()

    def active(self, ejected: Collection[str] = ()) -> dict[PeerId, str]:
        """Return the trainers that may work, given the wallets that the latest settlement `ejected`."""
        excluded = {wallet.lower() for wallet in (*self.inactive, *ejected)}
        return {peer: wallet for peer, wallet in self.trainers.items() if wallet.lower() not in excluded}


@dataclass(frozen=True, slots=True)
class Reputation:
    """The number of jobs that a peer joined, and the number that it was banned from."""

    jobs: int = 0
    banned: int = 0


def reputations(events: Iterable[Event], chain_id: int, registry: str) -> dict[PeerId, Reputation]:
    """Return the reputation of every peer that ever joined a job, given registry events in chain order."""
    bound: set[tuple[str, bytes]] = set()
    joined: dict[tuple[int, str], PeerId] = {}
    banned: set[tuple[int, str]] = set()
    for event in events:
        args = event.args
        if event.name == "PeerBound":
            if verify_binding(args["peerKey"], args["signature"], chain_id, registry, args["wallet"]):
                bound.add((args["wallet"], args["peerKey"]))
        elif event.name == "TrainerJoined" and (args["trainer"], args["peerKey"]) in bound:
            joined[args["jobId"], args["trainer"]] = peer_id_of(args["peerKey"])
        elif event.name == "TrainerBanned":
            banned.add((args["jobId"], args["trainer"]))
    jobs = Counter(joined.values())
    caught = Counter(peer for place, peer in joined.items() if place in banned)
    return {peer: Reputation(count, caught[peer]) for peer, count in jobs.items()}


def roster(events: Iterable[Event], job_id: int, chain_id: int, registry: str) -> Roster:
    """Build a job's roster from events in chain order.

    The contract cannot verify Ed25519 signatures, so anyone can claim any key. A trainer is admitted only if its
    wallet has a valid binding to the key it joined with.
    """
    bound: set[tuple[str, bytes]] = set()
    joined: dict[PeerId, str] = {}
    banned: set[str] = set()
    left: set[str] = set()
    accused: Collection[int] = ()
    began = False
    for event in events:
        args = event.args
        if args.get("jobId", job_id) != job_id:
            continue
        match event.name:
            case "PeerBound" if verify_binding(args["peerKey"], args["signature"], chain_id, registry, args["wallet"]):
                bound.add((args["wallet"], args["peerKey"]))
            case "TrainerJoined" if (args["trainer"], args["peerKey"]) in bound:
                joined.setdefault(peer_id_of(args["peerKey"]), args["trainer"])
            case "ViewRecorded":
                began = True
            case "TrainerLeft" if began:
                left.add(args["trainer"])
            case "TrainerLeft":  # the wallet may join again, with any key
                joined = {peer: wallet for peer, wallet in joined.items() if wallet != args["trainer"]}
            case "TrainerBanned":
                banned.add(args["trainer"])
            case "ResultProposed" | "RoundSettled" | "RoundFailed":
                accused = args["result"].penalties if event.name == "ResultProposed" else ()
    return Roster(
        {peer: wallet for peer, wallet in joined.items() if wallet not in banned},
        {peer: wallet for peer, wallet in joined.items() if wallet in banned},
        frozenset(wallet for wallet in joined.values() if wallet in left or int(wallet, 16) in accused),
    )
