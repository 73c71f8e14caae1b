"""Admission control: a trainer needs a mutual on-chain binding of peer key and wallet, and must not be banned."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.base import Event, JobEvent
from hydra_node.p2p.identity import Identity, PeerId, peer_id_of, verify

_DOMAIN = "peer-binding"


def binding_message(chain_id: int, registry: str, wallet: str) -> bytes:
    """Return the message that a peer key signs to bind itself to a wallet in one deployment."""
    return f"hydra-peer:{chain_id}:{registry.lower()}:{wallet.lower()}".encode()


def sign_binding(identity: Identity, chain_id: int, registry: str, wallet: str) -> bytes:
    """Sign the peer's half of a binding; the wallet's half is the transaction that carries it."""
    return identity.sign(binding_message(chain_id, registry, wallet), domain=_DOMAIN)


@lru_cache(maxsize=4096)  # agents read the same bindings at every poll
def verify_binding(peer_key: bytes, signature: bytes, chain_id: int, registry: str, wallet: str) -> bool:
    """Return whether `peer_key` (raw Ed25519, 32 bytes) signed a binding to `wallet`."""
    message = binding_message(chain_id, registry, wallet)
    return len(peer_key) == 32 and verify(peer_id_of(peer_key), message, signature, domain=_DOMAIN)


def bound_peers(bindings: Iterable[events.PeerBound], chain_id: int, registry: str) -> dict[str, PeerId]:
    """Return each wallet's latest validly bound peer, given the events in chain order."""
    return {
        event.wallet: peer_id_of(event.peer_key)
        for event in bindings
        if verify_binding(event.peer_key, event.signature, chain_id, registry, event.wallet)
    }


@dataclass(frozen=True, slots=True)
class Enrollment:
    """Everyone who has joined a job, whether or not they may still work.

    Attributes:
        wallets: The wallet of each trainer's peer, in the order in which they joined.
        joined_in: The attempt during which each wallet joined; 0 before the first.
        left: The wallets that have left since the work began. Their stake stays allocated.
        expelled: The wallets that the committee has convicted.
        slashed: The wallets whose stake a final round has taken.
    """

    wallets: Mapping[str, str] = field(default_factory=dict)
    joined_in: Mapping[str, int] = field(default_factory=dict)
    left: frozenset[str] = frozenset()
    expelled: frozenset[str] = frozenset()
    slashed: frozenset[str] = frozenset()

    @property
    def barred(self) -> frozenset[str]:
        """The wallets whose signatures no longer count."""
        return self.expelled | self.slashed

    def active(self) -> dict[str, str]:
        """Return the part of `wallets` that may work."""
        inactive = self.barred | self.left
        return {peer: wallet for peer, wallet in self.wallets.items() if wallet not in inactive}

    def liable(self) -> frozenset[str]:
        """Return the peers whose signatures are backed by stake that they have not forfeited yet."""
        return self.peers(set(self.wallets.values()) - self.barred)

    def peers(self, wallets: Collection[str]) -> frozenset[str]:
        """Return the peers of some of the trainers."""
        return frozenset(peer for peer, wallet in self.wallets.items() if wallet in wallets)


def enrollment(history: Iterable[Event], job_id: int, chain_id: int, registry: str) -> Enrollment:
    """Build a job's enrollment from events in chain order.

    The contract cannot verify Ed25519 signatures, so anyone can claim any key. A trainer is admitted only if its
    wallet has a valid binding to the key it joined with.
    """
    bindings: dict[tuple[str, bytes], list[bytes]] = {}
    wallets: dict[str, str] = {}
    joined_in: dict[str, int] = {}
    left: set[str] = set()
    expelled: set[str] = set()
    slashed: set[str] = set()
    attempt = 0
    for event in history:
        if isinstance(event, JobEvent) and event.job_id != job_id:
            continue
        match event:
            case events.PeerBound():
                bindings.setdefault((event.wallet, event.peer_key), []).append(event.signature)
            case events.TrainerJoined():
                signatures = bindings.get((event.trainer, event.peer_key), ())
                if any(verify_binding(event.peer_key, each, chain_id, registry, event.trainer) for each in signatures):
                    wallets.setdefault(peer_id_of(event.peer_key), event.trainer)
                    joined_in[event.trainer] = attempt
            case events.Restarted():
                attempt = event.number
                expelled.update(event.attempt.expelled)
            case events.TrainerLeft() if attempt:
                left.add(event.trainer)
            case events.TrainerLeft():  # before the work begins, the wallet may join again, with any key
                wallets = {peer: wallet for peer, wallet in wallets.items() if wallet != event.trainer}
            case events.TrainerBanned():
                slashed.add(event.trainer)
    return Enrollment(wallets, joined_in, frozenset(left), frozenset(expelled), frozenset(slashed))


def enrollment_of(client: ChainClient, job_id: int, before: Event | None = None) -> Enrollment:
    """Return a job's enrollment as of the last refresh of the client's history, or just `before` one of its events."""
    history = client.history.all()
    if before is not None:
        history = [event for event in history if event.position() < before.position()]
    return enrollment(history, job_id, client.deployment.chain_id, client.training.address)


def committee_peers(client: ChainClient, job_id: int) -> dict[str, PeerId]:
    """Return the peer of each member of a job's committee that has bound one, by wallet."""
    history = client.history
    draw = len(history.find(events.DrawRequested, job_id=job_id))
    members = {event.validator for event in history.find(events.Accepted, job_id=job_id, draw=draw)}
    bindings = [event for event in history.find(events.PeerBound) if event.wallet in members]
    return bound_peers(bindings, client.deployment.chain_id, client.training.address)
